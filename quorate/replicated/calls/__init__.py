"""The way of a call to the cluster: it joins a batch, which fetches, commits, and retries after a conflict.

- runner.py: takes a call from its caller to its outcome
- call.py: the state of one call
- batchers.py: gathers the calls of one instance into batches
- batch.py: runs and commits one batch
- single_fetch.py: answers a query that needs one fetch, without a batch
- fetcher.py: where and when a batch fetches rows
- contention.py: when a call that has lost a conflict tries again
- frozen_view.py: keeps a long call's revision readable
- index_builds.py: defines a missing index, and waits for its build
- fence.py: the lock or claim that guards the calls of a singleton or a consumer
- costs.py: spans, warnings and counts of what calls cost
- links.py: sends requests from a task or a thread
- client_loop.py: runs coroutines on a client's loop from other threads
"""
