"""Replicated classes: methods run in their caller as transactions, and rows are keys of the store.

The typed layer:

    classes.py          `Replicated`
    methods.py          `@command` and `@query`
    instances.py        lists, deletes and names instances
    fields.py           the descriptors of fields
    containers.py       `Table` and `Counter`
    queues.py           `Queue`
    indexes.py          `Index`, and the checks of unique ones
    index_layout.py     turns an index's attributes into its definition
    rows.py             the decoded rows of one run
    prefetch.py         foresees the keys that a run reads next
    layout.py           the format of keys
    values.py           values as JSON
    unknown_fields.py   keeps the fields of newer code
    backends.py         sends calls to a cluster, or runs them in memory
    costs.py            spans, warnings and counts of what calls cost

Reading, and work for one replica:

    query_watch.py      a query's `watch`
    shared_watch.py     lets the loops over equal queries share their runs
    change_feed.py      tells watched queries of changes, by few long polls
    stale.py            a query's `stale`
    local_copy.py       the copy that `stale` reads, which follows the store
    excerpt.py          what that copy knows at one revision
    singletons.py       `singleton`
    consumers.py        `consume`
    handlers.py         runs a consumer's handler on a thread or a loop
    background.py       starts and stops a singleton or a consumer
    fence.py            the lock or claim that guards their calls
    client_loop.py      runs coroutines on a client's loop from other threads

Transactions on keys and bytes:

    transaction.py      the reads and writes of one run
    index_reads.py      its lookups in an index
    index_builds.py     defines a missing index, and waits for its build
    call.py             one call, from its caller to its outcome
    runner.py           takes a call from its caller to its outcome
    lanes.py            gathers the calls of one instance into batches
    batch.py            runs and commits one batch
    fetcher.py          where and when a batch fetches rows
    frozen_view.py      keeps a long call's revision readable
    contention.py       reservations, waits and losses
    links.py            the way to the cluster, from a task or a thread
    guesses.py          takes made-up keys to be absent, and confirms that
    snapshot.py         cached rows of one revision
    store_source.py     transactions on a store in this process
"""
