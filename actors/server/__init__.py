"""One server, put together from the actors of the other folders.

- node.py, status_types.py: `Node`, and what it reports to the program that embeds it
- wiring.py: the supervision tree
- process.py, systemd.py: a process that runs one server, and its notifications to systemd
- stopping.py, erasing.py: stopping in order, and deleting the data afterwards
- container.py: warnings of what would make a container kill the server
- loopback_names.py: warnings of a name in the settings that leads to loopback
- survivor.py: recovering a server while it runs
- faults.py: fault injection, for tests and local clusters
"""
