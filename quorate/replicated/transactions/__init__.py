"""What one run of a method reads and writes, as keys and bytes.

- transaction.py: the reads and writes of one run
- index_reads.py: its lookups in an index
- offsets.py: skips the first rows of a range without fetching them
- working_set.py: cached rows of one revision
- prefetch.py: predicts the keys and ranges that a run reads next
- loops.py: predicts the arguments of a lookup, a range or a count in a loop
- speculation.py: takes made-up keys to be absent, and confirms that
- store_source.py: transactions on a store in this process
"""
