"""The actor runtime delivers messages, gives actors their turns and restarts them. It knows nothing about clusters.

- supervisor.py: restarting actors, by OTP's rules. Read this file first.
- actor.py: the base class and the tools with which you write an actor
- frames.py: the format of a message in a mailbox
- system.py: the actors of one server, and the delivery of their messages
- jobs.py: running an actor's blocking work in order, in a thread
- stalls.py: finding handlers that block the event loop, and telling them from a lack of processor time
"""
