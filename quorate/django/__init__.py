"""Backends that a Django project names in its settings. They keep their data in replicated classes.

For Channels:

- layer.py: the channel layer
- mailboxes.py: hands its messages to the consumers of one process
- messages.py: the stored form of a message

For Django's tasks:

- tasks.py: the backend, and apps.py: starts its workers
- task_libraries.py: tells `django.tasks` from its backport
- task_store.py: keeps the tasks in the store
- outbox.py, models.py: the *outbox*, an SQL table that holds a transaction's tasks until they have reached the store
- transactions.py: finds the SQL transaction that a new task belongs to
- outbox_tables.py: finds the databases that have an outbox, and sweeper.py: visits them

Both use values.py, which refuses a value that would not arrive as it was sent. This file imports none of them, because
a project may have only one of their dependencies.
"""
