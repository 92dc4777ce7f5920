"""The command `move`: copying a running cluster that speaks etcd's API into another one.

- command.py: its options, its signals and its report
- mover.py: the steps of a move, from the checks to the verification, and following the source
- target.py: writing to the cluster that gets the copy
- plan.py: which writes give keys their revisions, and whether a copy is true (pure)
- endpoints.py: a client of etcd's JSON that outlasts the death of a server
"""
