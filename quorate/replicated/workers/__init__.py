"""Work in the background: the jobs of a queue, and work for one replica.

- consumers.py: `consume`, which claims jobs, and retries them or sets them aside
- handlers.py: runs a consumer's handler on a thread or a loop
- django_connections.py: drops Django's dead and old connections around a job
- singletons.py: `singleton`
- background.py: starts and stops a singleton or a consumer
"""
