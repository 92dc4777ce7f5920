"""Operators' requests, such as `status` and `leave`.

- operations.py, server_interface.py: their handlers, and what those need of the server
- reports.py, status.py, metrics.py, methods.py, log_tap.py: the longer answers
- audit.py: which of them are logged as changes
"""
