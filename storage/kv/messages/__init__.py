"""What clients and the store say to each other. Nothing here has state.

- protocol.py: commands, queries and results, and the level of each
- commit_protocol.py, claim_protocol.py: those of transactions, and of consumers
- restore_protocol.py: those that restore one instance
- etcd_protocol.py, watch_protocol.py, catalog_protocol.py: those of etcd's API, of watches and of the status page
- keys.py: keys as bytes and as text
- layout.py: where replicated classes keep their data
- job_keys.py: how the key of a job is stored
- topic_keys.py: the keys and ids of a topic's messages
- row_keys.py: the spelling of a table's keys
- key_counters.py: the counters of `Table.add`, which a restore never lowers
- index_entries.py: the definition of an index, and a row's entries in it
- case_folding.py: how an index ignores case
- normal_form.py: how it also ignores whether a letter is composed
- json_codec.py: keys, changes and transactions as JSON
- nesting.py: the limit on how deeply a command is nested

Commands are stored in the log, so their bytes and their meaning never change. A new feature belongs to a new *level*
(storage/levels.py). A *virtual key* stands for a row in an index, and is stored nowhere (index_entries.py).
"""
