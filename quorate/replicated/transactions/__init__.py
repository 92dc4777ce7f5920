"""What one run of a method reads and writes, as keys and bytes.

A call may need several runs, because a run is stopped when it lacks a row, and is repeated when its commit loses. Each
run has a `Transaction`, which keeps its writes to itself, and reads from one state of the store, its *source*. On a
cluster the source is the client's `WorkingSet`, and in memory it is a `StoreSource`.

A run has a *miss* when it reads a row that the working set lacks. A *batch* is a group of calls that share a working
set, their fetches and their commit.

- transaction.py: the reads and writes of one run
- scan_caches.py: the pages that its scans have brought, and its written keys in order
- index_reads.py: its lookups in an index
- offsets.py: skips the first rows of a range without fetching them
- commit_encoding.py: turns finished runs into one command for the servers
- store_source.py: transactions on a store in this process
- working_set.py: the rows that a client has fetched, all of one revision
- read_requests.py: the kinds of reads, and the fetch that asks for them

The other files only save requests, so a wrong prediction costs time and never changes a result:

- prefetch.py: predicts the keys and ranges that a run reads next
- columns.py: finds the lists from which a method takes its keys
- loops.py: predicts the arguments of a lookup, a range or a count in a loop
- prefetch_budget.py: limits what a loop's wrong predictions cost
- prefetch_queue.py: the predictions that wait for the next fetch
- method_profile.py: what earlier calls have shown about a method
- speculation.py: assumes that generated keys and new unique values are absent, and confirms that
"""
