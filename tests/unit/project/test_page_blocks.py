"""Every command and program of the README and the docs runs in a test, or is listed with the reason why it cannot.

A page that gains a block fails here. Run the block in a test, with tests/support/pages.py and
tests/support/terminal.py, and name that test in CLAIMS.
"""

from __future__ import annotations

import re
from collections import Counter

import pytest

from tests.support.pages import blocks
from tests.unit.project.sources import ROOT, name

PAGES = [name(path) for path in (*ROOT.glob("*.md"), ROOT / "bench/README.md", *sorted((ROOT / "docs").rglob("*.md")))]
NOT_CODE = {"text", "mermaid"}
"""The languages of sample output and of diagrams."""


class NotRun(str):
    """The reason why no test runs a block as it stands."""

    __slots__ = ()


OPERATORS = "cluster/manual/test_pages.py::test_the_commands_for_operators"
PROGRAMS = "cluster/manual/test_page_programs.py::"
COMMANDS = "recipes/test_page_commands.py::"
TOOLS = "operating/test_page_commands.py::"
GUIDE = "recipes/test_guide.py::"
HOSTED = "recipes/test_hosted.py::"
EXPORTS = "cluster/commands/test_export.py::test_the_pages_undo_ask_and_erase"
TENANTS = "unit/quorate/replicated/test_tenants_page.py::test_the_help_desk_runs"
EXPIRY = "unit/quorate/replicated/test_expiry.py::"
FROM_POSTGRES = "recipes/test_move_a_table_in.py::test_a_table_moves_in_from_postgres_also_twice"
FROM_CSV = "recipes/test_move_a_table_in.py::test_a_spreadsheet_moves_in_once_its_bad_cell_is_repaired"
INSTALL = "package/test_installers.py::test_the_install_line_of_a_page_brings_the_modules_it_needs"
README = "cluster/manual/test_readme.py::test_three_servers_survive_a_killed_leader_and_a_killed_actor"
DOCKERFILE = "unit/project/test_replica_recipes.py::test_the_page_shows_the_last_lines_of_the_dockerfile"
SHIPPING = "cluster/manual/test_shipping_pages.py::test_a_booking_outlasts_its_disk_and_reaches_a_worker_and_staging"
KUBERNETES = TOOLS + "test_a_server_for_kubernetes_is_backed_up_and_restored"
EVENTS = COMMANDS + "test_handlers_get_an_event_and_answer_a_query"
LOCKS = COMMANDS + "test_commands_under_a_lock"
SURVIVOR = "cluster/core/test_recover_running.py::test_the_commands_of_the_pages_save_a_survivor"
RECOVERY = COMMANDS + "test_a_recovery_is_undone_and_made_again_with_two_survivors"
VERSIONS = "unit/quorate/replicated/test_versions.py::test_the_releases_of_the_page_follow_each_other"
SCHEDULES = "unit/quorate/replicated/workers/test_schedules.py::test_the_manuals_nightly_report"
REPLICATED = PROGRAMS + "test_the_programs_about_replicated_classes_see_bookings_and_poll"
FAST = "unit/quorate/replicated/calls/test_costs.py::test_the_manuals_shop_takes_the_requests_that_it_says"
INDEXES = "unit/quorate/replicated/test_indexes.py::test_the_manuals_site_works"
MANY_ROWS = "unit/quorate/replicated/test_many_rows.py::test_the_manuals_shop_raises_prices_purges_and_moves"
FROM_SQL = "unit/quorate/replicated/test_coming_from_sql.py::test_the_examples_do_what_the_page_says"
SHOWN_SQL = "recipes/test_move_a_table_in.py::test_postgres_gives_the_answers_of_coming_from_sql"
IN_MEMORY = "unit/quorate/test_memory.py::test_the_manuals_tests_pass_without_sockets_or_files"
WHOLE_PATH = GUIDE + "test_the_application_is_tested_replicated_and_deployed"
ONE_HOST = GUIDE + "test_one_host_books_sends_mail_and_restarts_with_version_2"
THREE_HOSTS = "recipes/test_deploy_page.py::test_three_hosts_are_checked_restored_and_updated"
GUNICORN = HOSTED + "test_gunicorn_recycles_workers_and_the_server_stays"

# For each page and heading, one entry for each block: a test under tests/, or a reason.
CLAIMS: dict[str, dict[str, list[str]]] = {
    "README.md": {
        # CI runs make test.
        "Quorate": [INSTALL, "cluster/manual/test_readme.py::test_the_replicated_class", f"{COMMANDS}test_the_demo"],
        "Where it has run": ["cluster/manual/test_readme.py::test_the_commands_that_show_the_evidence"],
        "Three servers": [README] * 3,
        "Inside a server": [README],
    },
    "docs/start/overview.md": {
        "How Quorate works, and when to choose it": [
            "cluster/manual/test_readme.py::test_the_application_passes_its_test_and_refuses_a_duplicate"
        ],
    },
    "CONTRIBUTING.md": {
        "Set up and run a quick test": ["cluster/manual/test_contributing.py::test_the_quick_test"],
        "Add an operation": ["cluster/manual/test_contributing.py::test_adding_an_operation"] * 7,
        "Change replicated classes": ["cluster/manual/test_contributing.py::test_changing_replicated_classes"] * 3,
    },
    "docs/operations/clusters.md": {
        "Add, replace or remove a server": [OPERATORS],
    },
    "docs/operations/backups.md": {
        "Back up": [SHIPPING],
        "Check the backups": [SHIPPING],
        "Back up and restore": [OPERATORS],
        "Back up without a quorum": [SURVIVOR],
    },
    "docs/operations/recovery.md": {
        "Choose a store when replicas differ": [
            "cluster/core/test_replicas.py::test_a_replacement_outvotes_nobody_and_an_operator_decides"
        ],
        "Recover after losing all disks": [SHIPPING],
        "Find the repair": [OPERATORS],
        "Recover a running server": [SURVIVOR],
        "Recover a stopped server": [RECOVERY],
        "Undo a recovery": [RECOVERY],
    },
    "docs/operations/restore.md": {
        "Undo a mistake": [EXPORTS],
        "Bring parents back first": [EXPORTS],
        "Take back wrong values": [EXPORTS],
        "Restore the store to an earlier time": [
            "cluster/backups/test_restore_at.py::test_a_mistake_is_taken_back_and_so_is_that_restore"
        ],
        "Restore one instance": [
            "cluster/backups/test_restore_instance.py::test_one_tenant_goes_back_and_forth_as_the_manual_says"
        ],
    },
    "docs/operations/erase.md": {"Erase a person": [EXPORTS]},
    "docs/operations/export.md": {
        "Query with SQL, or leave Quorate": [EXPORTS],
        "Leave Quorate": [EXPORTS],
        "Move a table in from PostgreSQL or CSV": [FROM_CSV],
        "From PostgreSQL": [FROM_POSTGRES],
        "From CSV": [FROM_CSV],
    },
    "docs/operations/monitoring.md": {
        "Monitor a cluster": [OPERATORS],
        "The status page": ["cluster/web/test_closed.py::test_the_link_of_the_page_reads_until_its_command_ends"],
    },
    "docs/operations/security.md": {
        "Make a cluster key": [OPERATORS],
        "The key in a variable": [
            "cluster/hosting/test_key_text.py::test_a_server_and_commands_share_a_text_that_nothing_shows"
        ],
        "Rotate the cluster key": [OPERATORS] * 2,
        "Key files for clients": [OPERATORS],
        "Tokens for HTTP": [COMMANDS + "test_a_token_opens_http"],
        "Turn on TLS": [TOOLS + "test_a_server_with_tls"] * 2,
        "Serve HTTP through a proxy": [
            "page/test_proxy.py::test_a_site_behind_nginx_hears_of_changes_and_writes",
            COMMANDS + "test_a_server_answers_to_the_name_of_its_proxy",
        ],
    },
    "docs/applications/testing.md": {
        "Test your application": [IN_MEMORY],
        "Move the clock": [IN_MEMORY],
        "Wait for consumers": [IN_MEMORY],
        "Test routes": ["recipes/test_pytest_plugin.py::test_conftest_may_import_the_application_below_the_line"] * 2,
        "Real servers": [COMMANDS + "test_the_fixture_and_the_check_of_a_state_machine"],
    },
    "docs/operations/etcd.md": {
        "Serve etcd's API": [COMMANDS + "test_a_key_from_etcds_api_is_read_by_a_command"],
        "Move from etcd, and back": [TOOLS + "test_a_move_follows_until_ctrl_c"],
        "Run Patroni": [
            COMMANDS + "test_the_servers_for_patroni_take_its_token_as_a_password",
            "patroni/test_patroni.py::test_kills_leave_one_primary_and_every_row",
        ],
        "Replace the etcd of Kubernetes": [
            KUBERNETES,
            "kubernetes/test_kubernetes.py::test_the_control_plane_loses_nothing",
        ],
        "Back up and restore Kubernetes": [KUBERNETES],
    },
    "docs/start/tutorial.md": {
        "Install": [INSTALL],
        "Write the state as a class": [ONE_HOST],
        "Test it without a server": [GUIDE + "test_the_class_is_tested_in_memory"] * 2,
        "Serve it": [ONE_HOST] * 2,
        "Test the routes": [WHOLE_PATH] * 3,
        "Run three replicas": [GUIDE + "test_two_of_three_replicas_go_on"] * 3,
        "Recover from a disaster": [GUIDE + "test_the_replicas_recover_from_a_disaster"],
        "The whole example": [GUIDE + "test_the_example_shows_a_booking_on_open_pages"],
    },
    "bench/README.md": {"Measure a change": [TOOLS + "test_a_change_is_compared_with_the_last_commit"]},
    "docs/applications/web-frameworks.md": {
        "FastAPI": [
            HOSTED + "test_four_uvicorn_workers_share_a_server_until_ctrl_c",
            HOSTED + "test_uvicorn_reloads_while_a_stream_is_open",
        ],
        "Flask": [GUNICORN],
        "Stream a topic": ["recipes/test_three_replicas.py::test_a_flask_stream_ends_although_its_topic_is_quiet"],
    },
    "docs/applications/locks.md": {
        "Locks and singletons": [PROGRAMS + "test_the_lock_gives_a_token_and_the_lease_ends_with_the_program"],
        "Run a command under a lock": [LOCKS],
        "A systemd timer, or cron": [
            TOOLS + "test_a_timer_on_two_machines_runs_its_job_once",
            TOOLS + "test_systemd_understands_the_units",
        ],
        "Singletons": [REPLICATED],
        "Locks with a limited key file": [LOCKS],
        "Leases": [PROGRAMS + "test_the_lock_gives_a_token_and_the_lease_ends_with_the_program"],
    },
    "docs/applications/store.md": {
        "A blocking client": [PROGRAMS + "test_the_script_works_although_one_server_is_missing"],
        "Transactions and watches": [PROGRAMS + "test_the_transaction_commits_and_the_watch_sees_its_change"],
        "Events and queries": [EVENTS],
        "Run a command on an event": [EVENTS],
    },
    "docs/operations/deploy.md": {
        "Make the keys and the settings": [THREE_HOSTS] * 2,
        "Start the replicas": [f"{THREE_HOSTS} recipes/test_deploy_page.py::test_systemd_understands_the_unit"],
        "Check the cluster and its backups": [THREE_HOSTS] * 2,
        "Deploy a release, and roll it back": [THREE_HOSTS],
        "Workers and tasks": [SHIPPING] * 2,
        "A task or a console": [SHIPPING],
    },
    # make replicas runs the Dockerfile's lines.
    "docs/operations/containers.md": {"Run in containers": [WHOLE_PATH]},
    "docs/operations/run.md": {
        "Start and stop a replica": ["recipes/test_run.py::test_gunicorn_scales_and_reloads_with_one_closed_server"],
    },
    "docs/operations/staging.md": {"Set up staging": [SHIPPING], "Copy production's data": [SHIPPING]},
    "docs/operations/servers.md": {
        "Start three servers": [COMMANDS + "test_three_hosts_found_one_cluster"],
        "systemd": [f"{INSTALL} operating/test_systemd.py::test_three_hosts"],
        "Back up on a schedule": [TOOLS + "test_the_drop_in_moves_backups_to_another_folder"],
        "Containers": [
            NotRun("It needs Docker's engine. make deployments runs the same services in namespaces."),
            NotRun("It needs a Kubernetes cluster. make kubernetes runs both commands in a namespace of its own."),
        ],
    },
    "docs/applications/django.md": {
        "Channels": ["recipes/test_django_backends.py::test_a_task_reaches_a_websocket_by_settings_alone"],
        "Tasks": ["recipes/test_django_backends.py::test_a_task_reaches_a_websocket_by_settings_alone"],
        "Django": [GUNICORN] * 2,
        "Test it": ["recipes/test_django_tests.py::test_each_test_starts_empty_and_no_server_starts"],
    },
    "docs/applications/bookmarks.md": {
        "Keep reads on their host": ["recipes/test_bookmarks.py::test_one_line_keeps_reads_on_their_host"],
        "Without the middleware": ["unit/quorate/test_web.py::test_the_manuals_bookmark_travels_in_a_header"],
    },
    "docs/applications/change-a-class.md": {
        "Catch it in a test": [VERSIONS],
        "Rename a table": [VERSIONS],
        "Rename a field of a row": [VERSIONS],
        "Split a field": [VERSIONS],
        "Add an enum's member and roll back": [VERSIONS] * 2,
        "End a field": [VERSIONS],
    },
    "docs/applications/classes.md": {
        "Replicated classes": [REPLICATED],
    },
    "docs/applications/tenants.md": {
        "Tenants": [TENANTS],
        "Run the jobs of all tenants": [TENANTS],
        "Log in across tenants": [TENANTS],
        "Report and migrate": [TENANTS] * 2,
        "Erase, export and restore one tenant": [
            TENANTS,
            "cluster/classes/test_many_tenants.py::test_no_ticket_or_job_of_a_thousand_tenants_is_lost",
        ],
    },
    "docs/applications/live-updates.md": {
        "Watching a query": [REPLICATED],
        "Stale answers": [REPLICATED],
        "Topics": ["page/test_chat.py::test_the_chat_misses_nothing_when_its_replica_is_killed"],
    },
    "docs/applications/coming-from-sql.md": {
        heading: [SHOWN_SQL, FROM_SQL]
        for heading in (
            *("Tables", "A foreign key", "A join", "Numbered pages", "Sums and counts", "Search"),
            *("A cascading delete", "A feed"),
        )
    },
    "docs/applications/indexes.md": {
        "Indexes": [INDEXES],
        "Unique indexes": [INDEXES],
    },
    "docs/applications/speed.md": {
        "Make a method fast": [FAST],
        "Combine the queries of a web request": [FAST],
        "Find the slow methods": [
            "cluster/classes/test_methods.py::test_the_manuals_command_adds_up_all_processes_and_servers"
        ],
        "Count requests in a test": [FAST],
    },
    "docs/applications/jobs.md": {
        "Background jobs": ["unit/quorate/replicated/workers/test_consumers.py::test_the_manuals_job_service_retries"],
    },
    "docs/applications/counters.md": {
        "Let rows expire": [EXPIRY + "test_the_manuals_login_lasts_an_hour_from_its_renewal"],
        "Counters": [EXPIRY + "test_the_manuals_budget_is_never_overdrawn"],
        "A rate limit": [EXPIRY + "test_the_manuals_rate_limit_begins_anew_after_its_minute"],
        "An idempotency key": [EXPIRY + "test_the_manuals_idempotency_key_pays_once_a_day"],
    },
    "docs/applications/transactions.md": {
        "Several instances": ["unit/quorate/replicated/test_instances.py::test_the_manuals_room_moves_a_message"],
        "Savepoints": ["unit/quorate/replicated/test_savepoints.py::test_the_example_in_the_manual"],
        "A transaction that runs once": [
            "unit/quorate/replicated/test_transaction_block.py::test_the_example_in_the_manual"
        ],
        "Behind another project's storage interface": [
            "unit/quorate/replicated/test_transaction_block.py::test_the_manuals_storage_writes_only_if_its_lock_ends_well"
        ],
    },
    "docs/reference/classes.md": {
        "Captured data": ["unit/quorate/replicated/test_captured.py::test_the_example_in_the_manual"],
    },
    "docs/applications/schedules.md": {
        "Run a job later": [
            "unit/quorate/replicated/workers/test_consumers.py::test_the_manuals_timer_frees_unpaid_seats"
        ],
        "Run a job every day": [SCHEDULES],
        "Put the due time into the item": [
            "unit/quorate/replicated/workers/test_named_schedules.py::test_the_manuals_invoices_go_by_their_zone"
        ],
    },
    "docs/applications/feed.md": {
        "Feed another system": [
            "unit/quorate/replicated/workers/test_feed_page.py::test_the_warehouse_gets_each_sale_once"
        ],
    },
    "docs/applications/many-rows.md": {
        "Change many rows": [MANY_ROWS],
        "Purge, move or rewrite": [MANY_ROWS],
        "Ask or repair from Python": [INDEXES],
        "Look at one row, and correct it": ["unit/commands/test_kv_rows.py::test_the_manuals_commands_correct_row_7"],
    },
    "docs/applications/state-machines.md": {
        "Write a state machine": [
            "unit/project/test_docs.py::test_the_program_with_a_server_inside_finds_its_state_again"
        ],
        "Check a state machine": [COMMANDS + "test_the_fixture_and_the_check_of_a_state_machine"],
        "Large states": ["unit/project/test_docs.py::test_the_program_with_a_server_inside_finds_its_state_again"],
    },
    "docs/reference/config.md": {"Configuration": [COMMANDS + "test_the_example_of_a_configuration_file"]},
    "docs/reference/http.md": {"`POST /v1/txn`": [COMMANDS + "test_the_example_of_a_transaction"]},
    "docs/operations/upgrades.md": {"Upgrade a cluster": [OPERATORS]},
}


WHOLE_PAGES = {
    "docs/operations/console.md": "cluster/manual/test_console_page.py::test_the_page_from_top_to_bottom",
    "docs/reference/python.md": "cluster/manual/test_python_reference.py::test_every_example_runs",
}
"""Pages whose test finds and runs a new block by itself."""


@pytest.mark.parametrize("page", sorted({*PAGES, *CLAIMS} - WHOLE_PAGES.keys()))
def test_every_block_is_claimed(page: str) -> None:
    """And no claim is left for a block that has gone."""
    found = Counter(one.heading for one in blocks(page) if one.language not in NOT_CODE or one.commands)

    assert dict(found) == {heading: len(claims) for heading, claims in CLAIMS.get(page, {}).items()}


def test_every_claim_names_a_test() -> None:
    """A renamed or deleted test runs nothing."""
    claims = {claim for page in CLAIMS.values() for heading in page.values() for claim in heading}
    claims |= set(WHOLE_PAGES.values())
    tests = [test.split("::") for claim in claims if not isinstance(claim, NotRun) for test in claim.split()]

    assert [
        (file, test)
        for file, test in tests
        if not re.search(rf"^(async )?def {test}\(", (ROOT / "tests" / file).read_text("utf-8"), re.MULTILINE)
    ] == []
