"""Backends that a Django project names in its settings. They reach the store only through Quorate's public names.

layer.py is the layer for Channels, and mailboxes.py hands its messages to the consumers of one process. tasks.py is the
backend for Django's tasks, and apps.py starts its workers. task_store.py keeps the tasks in the store, and outbox.py in
SQL until they have reached it. outbox_tables.py finds the databases that have an outbox, and sweeper.py visits them.
This file imports none of them, because a project may have only one of their dependencies.
"""
