"""`hosted`: one server for all workers of a host, in a process of its own.

A *worker* is a process of the application that has entered `hosted()`. Its *manager* is a parent process that replaces
it, such as gunicorn's master or a reloader.

No process supervises the others. Any worker starts the server when it is missing, and the server stops itself when the
workers have gone. Both learn this from file locks, which the kernel frees however a process ends.

- api.py: `hosted`, and the client that it gives
- worker.py: a worker starts the server, restarts it, and waits for its end
- guest.py: under `quorate run` a process uses the server of `run` instead
- client_only.py: with QUORATE_CLIENT_ONLY a process uses the servers of other hosts instead
- host_key.py: the client follows its server through a rotation of the key
- isolation.py: under an application's tests a process uses a store in memory instead
- pytest_hooks.py: tells that store when a test of pytest begins
- server.py: the server's process
- restore_watch.py: whether the server of a failed application stays, since its cluster is coming back from its backup
- folder.py: the locks and notes that they share in the data directory
- protections.py: no process removes the access control, encryption or backups of a host by saying nothing
- manager.py: the process that replaces workers, such as gunicorn's master
- sigterm.py: the handover in a container whose program has no handler for SIGTERM
- advice.py: a server's errors, in the terms of a user of `hosted`
"""
