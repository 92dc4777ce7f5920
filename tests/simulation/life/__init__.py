"""The whole life of a service: real servers in virtual time, through every pair of faults.

- loops.py: event loops in virtual time
- bucket.py: a bucket that fails, delays and loses answers
"""
