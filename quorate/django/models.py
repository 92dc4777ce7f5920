"""The SQL table of the outbox (outbox.py)."""

from django.db import models


class OutboxTask(models.Model):
    """A task that was enqueued inside an SQL transaction, and may not have reached the store yet."""

    id = models.BigAutoField(primary_key=True)
    # The random part of the task's id. The whole id is TOKEN-QUEUE_NAME.
    token = models.CharField(max_length=24, unique=True)
    backend = models.TextField()
    queue_name = models.TextField()
    path = models.TextField()
    arguments_json = models.TextField()
    # The times are in ISO format, because a DateTimeField would depend on USE_TZ and on the database. `run_after` is ""
    # for a task that may run at once.
    run_after = models.TextField()
    enqueued_at = models.TextField()

    class Meta:
        """Nobody edits these rows in the admin."""

        db_table = "quorate_outbox"
        default_permissions = ()
