"""The whole life of a service: real servers in virtual time, through every pair of faults.

- loops.py: event loops in virtual time
- bucket.py: a bucket that fails, delays and loses answers
- stand_ins.py: what replaces sockets, files and threads
- world.py: hosts, their processes, DNS
- story.py: a world for short stories about one cluster and its target
- service.py: the platform, the application and the operator
- faults.py: what may happen
- judge.py: what must hold
- survivors.py: what must hold for a voter without a leader
- run.py: one seed
"""
