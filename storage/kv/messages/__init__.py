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

Commands are stored in the log, so their bytes and their meaning never change. A new feature belongs to a new level
(storage/levels.py).

These terms describe tables and their indexes:

- A *tree* is a decoded JSON value, such as a row.
- `Table.add` takes new keys from a *counter*, which holds the highest key that has been reserved. Each process reserves
  a *key range* by raising the counter, and then hands those keys out by itself.
- An index's *definition* lists the attributes by which it orders its table, and is the value of a key. The index is
  *ready* once its build has ended.
- A *sort key* is a row's entry followed by the row's name, such as `sOslo#ann` for the row `ann` in an index on `city`.
  Clients read an index as a range of *virtual keys*, which are the sort keys behind the key of the definition. None of
  these is stored.
- An index is unique while an empty key, its *flag*, is stored beside its definition. A *rule* is a definition under an
  empty instance name, which makes an index unique in all instances of its class. An instance's *pause* is a key that
  lets a restore write duplicates.

And these describe queues:

- An item's *place* is the part of its name that orders it in its queue. A ready item lies directly under the queue's
  prefix. The *waiting items* are the delayed and claimed ones, which lie elsewhere and have a deadline.
- A program gives a job a *job key* so that a new job replaces the waiting one with the same key. The item's name then
  has a *tag* with the key's digest, and a *locator* in the store says where the key's waiting job and its claimed job
  are. A job is *blocked* while another job with its key is claimed.
- An item is *held back* if it stays a delayed item although it is due, because a call has reserved its queue.
"""
