"""Creates the table of the outbox."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The first migration of the app."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="OutboxTask",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("token", models.CharField(max_length=24, unique=True)),
                ("backend", models.TextField()),
                ("queue_name", models.TextField()),
                ("path", models.TextField()),
                ("arguments_json", models.TextField()),
                ("run_after", models.TextField()),
                ("enqueued_at", models.TextField()),
            ],
            options={"db_table": "quorate_outbox", "default_permissions": ()},
        ),
    )
