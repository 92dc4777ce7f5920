"""Actors: their messages, their turns and their restarts.  Nothing here knows of a cluster.

- actor.py: what an actor is written with
- frames.py: what is in a mailbox
- system.py: the actors of one server, and the way of a message from one to another
- supervisor.py: restarts, after OTP's rules
- jobs.py: an actor's work that may block, in order and in a thread
- stalls.py: finds handlers that hold the event loop up
"""
