"""Finds the databases that have the outbox's table.

A `database` here is an alias in Django's DATABASES. Once we have found the table in one, we remember that, so that
enqueueing a task costs no further query.

With django-tenants, a connection looks into its tenant's schema first, and then into the public one. Workers know no
tenants, so all tasks have to go into the one table of the public schema.
"""

from typing import Any, Final

from django.apps import apps
from django.conf import settings
from django.db import connections, router

from quorate.django.task_store import shared_client
from quorate.memory import MemoryClient

INSTALL_ADVICE: Final = (
    'Add "quorate.django" to INSTALLED_APPS, or "quorate.django.apps.OutboxOnly" if your web processes should run no '
    "tasks, and then run `manage.py migrate`"
)
_SCHEMA_OF_TABLE: Final = (
    "SELECT nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace "
    "WHERE pg_class.oid = to_regclass('quorate_outbox')"
)
"""This asks PostgreSQL in which schema the connection would find the table by its bare name."""

_with_table: dict[str, set[str]] = {}
"""The databases in which this process has found the table, each with the tenants that see it. "" is no tenant."""


def is_installed() -> bool:
    """Whether INSTALLED_APPS has the outbox."""
    return bool(apps.is_installed("quorate.django"))


def is_in_test() -> bool:
    """Whether the store is the one that `hosted()` gives to a test."""
    return isinstance(shared_client(), MemoryClient)


def outbox_model() -> Any:
    """The model, which cannot be imported in a project that lacks the app."""
    return apps.get_model("quorate", "OutboxTask")


def configured_databases() -> list[str]:
    """The aliases of the project's databases, apart from those that only mirror another.

    A project may add a database at any time. So we copy the settings before the loop, and expect missing keys, because
    Django fills in no defaults for such a database. The dummy engine is what Django uses if none is configured.
    """
    return [
        alias
        for alias, options in connections.settings.copy().items()
        if options.get("ENGINE") != "django.db.backends.dummy" and not _mirrored_by(options)
    ]


def original_of(database: str) -> str:
    """The database that this one mirrors, or else this one."""
    return _mirrored_by(connections.settings[database]) or database


def _mirrored_by(options: dict[str, Any]) -> str | None:
    """The database of which these settings are a mirror, if any. A project marks a read replica with TEST["MIRROR"]."""
    return (options.get("TEST") or {}).get("MIRROR")


def databases() -> list[str]:
    """The databases whose outboxes may have tasks. Those that are known to have the table come first."""
    # Django replaces only the databases that the tests use, so the others may have real tasks, which must not go into
    # the test's store. We therefore take only those in which this process has already found the table.
    if is_in_test():
        return [*_with_table]
    return sorted(configured_databases(), key=lambda alias: alias not in _with_table) if is_installed() else []


def has_table(database: str) -> bool:
    """Whether a task that this connection inserts would reach the outbox. For a tenant, that must be the public one.

    We ask before inserting, because a failed INSERT would break the caller's transaction, and does not name its cause.
    """
    tenant = _tenant_of(database)
    if tenant in _with_table.get(database, ()):
        return True
    if not is_installed():
        return False
    is_found = _schema_of_table(database) == _public_schema() if tenant else _lists_table(database)
    if is_found:
        _with_table.setdefault(database, set()).add(tenant)
    return is_found


def why_no_table(database: str) -> str:
    """Why `has_table` is false, and what to do."""
    needs = f"a task inside a transaction needs the table quorate_outbox in the database {database!r}"
    if not is_installed():
        return f"{needs}. {INSTALL_ADVICE}"
    if not _tenant_of(database):
        return f"{needs}. Run `manage.py migrate --database {database}`, and let your routers allow that"
    placement = "List Quorate's app in SHARED_APPS but not in TENANT_APPS, and run `manage.py migrate_schemas`"
    if schema := _schema_of_table(database):
        return (
            f"the schema {schema!r} has its own table quorate_outbox, which no worker looks at. {placement}. Then move "
            "the rows of each tenant's table to the public one, and drop the tenant's table"
        )
    return f"{needs}, in its public schema. {placement}"


def _lists_table(database: str) -> bool:
    """Whether a database has the table. If the project's routers keep the table out of it, we send no query."""
    if not router.allow_migrate_model(database, outbox_model()):
        return False
    introspection = connections[database].introspection
    return introspection.identifier_converter(outbox_model()._meta.db_table) in introspection.table_names()


def _tenant_of(database: str) -> str:
    """The schema of the connection's present tenant; "" if it has none. This sends no SQL."""
    schema = getattr(connections[database], "schema_name", None)
    return schema if schema and schema != _public_schema() else ""


def _public_schema() -> str:
    return getattr(settings, "PUBLIC_SCHEMA_NAME", "public")


def _schema_of_table(database: str) -> str:
    """The schema into which the connection would insert a task; "" if it sees no outbox."""
    with connections[database].cursor() as cursor:
        cursor.execute(_SCHEMA_OF_TABLE)
        found = cursor.fetchone()
    return found[0] if found else ""
