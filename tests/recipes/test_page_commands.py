"""The command lines and settings of the docs that need no software but Quorate, curl and gunicorn."""

import json
import re
from contextlib import ExitStack

import pytest

from tests.recipes.recipe import FRAMEWORKS
from tests.support.command import ROOT
from tests.support.pages import blocks, commands
from tests.support.terminal import Terminal
from tests.support.waiting import wait_until

pytestmark = pytest.mark.recipes


@pytest.fixture
def terminal(cluster, tmp_path):
    """The reader's terminal."""
    return Terminal(tmp_path, cluster)


def write_script(path, text):
    """Write an executable shell script."""
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def test_the_demo(terminal, cluster):
    """The program of `make demo`, on the test's ports."""
    program = f"from scripts import demo; demo.DEFAULT_PORT = {cluster.port(0)}; demo.PORT_TRIES = 1; demo.main()"

    assert "Stopping the servers" in terminal.type(f"PYTHONPATH={ROOT} python -c '{program}'")


def test_three_hosts_found_one_cluster(cluster, tmp_path):
    """Each runs the same line with its own address."""
    (start,) = commands("docs/operations/servers.md", "Start three servers")
    hosts = [Terminal(tmp_path / name, cluster) for name in "abc"]
    hosts[0].type("quorate keys generate cluster.key", "cp cluster.key ../b", "cp cluster.key ../c")
    with ExitStack() as stack:
        for number, host in enumerate(hosts, start=1):
            stack.enter_context(host.running(start.replace("--bind 10.0.0.1", f"--bind 10.0.0.{number}")))
        status = json.loads(
            hosts[0].succeeds(
                "quorate health --ready --key cluster.key >&2 && quorate status --key cluster.key --format json"
            )
        )

    assert len(status["voters"]) == 3


def test_a_token_opens_http(terminal):
    """The placeholder itself is refused."""
    generate, start, curl = commands("docs/operations/security.md", "Tokens for HTTP")
    token = terminal.type(generate).strip()
    with terminal.serving(start):
        terminal.type("quorate kv put shop/cart 1")

        assert json.loads(terminal.succeeds(curl.replace("TOKEN", token)))["value"] == "1"
        assert "error" in json.loads(terminal.type(curl))


def test_a_server_answers_to_the_name_of_its_proxy(terminal):
    """It refuses other names."""
    (start,) = commands("docs/operations/security.md", "Serve HTTP through a proxy")
    token = terminal.type("quorate tokens generate tokens.toml --name site --role read").strip()
    status = "curl -o /dev/null -w '%{{http_code}}' -H 'Host: {}' http://127.0.0.1:7947/v1/status"
    status += f" --oauth2-bearer '{token}'"
    with terminal.serving(start):
        assert terminal.succeeds(status.format("kv.example.org")) == "200"
        assert terminal.type(status.format("other.example.org")) == "421"


def test_a_key_from_etcds_api_is_read_by_a_command(terminal):
    """Both APIs have one store."""
    start, put, get = commands("docs/operations/etcd.md", "Serve etcd's API")
    with terminal.serving(start):
        terminal.succeeds(put)

        assert terminal.type(get) == "hello"


def test_the_servers_for_patroni_take_its_token_as_a_password(terminal):
    """Patroni itself runs in `make patroni`."""
    generate, start = commands("docs/operations/etcd.md", "Run Patroni")
    login = json.dumps({"name": "patroni", "password": terminal.type(generate).strip()})
    with terminal.serving(start):
        assert "token" in json.loads(terminal.succeeds(f"curl 127.0.0.1:2379/v3/auth/authenticate -d '{login}'"))


def test_handlers_get_an_event_and_answer_a_query(terminal):
    """A watch sees the event too."""
    send, watch, query, start = commands("docs/applications/store.md#Events and queries")
    write_script(terminal.folder / "deploy.sh", "cat >>deployed")
    with terminal.serving(start), terminal.running(watch):
        terminal.type("quorate tags set role=db")
        # A watch does not say when it has begun.
        wait_until("the watch shows it", lambda: terminal.type(send) and re.search(r"user:deploy .* v2", terminal.log))
        wait_until("the handler has run", lambda: "v2" in (terminal.folder / "deployed").read_text())

        assert re.search(r"Response from '.+': \d+\.\d\d .*\n+Total Acks: 1 of 1", terminal.type(query))


def test_commands_under_a_lock(terminal, cluster):
    """With the limited key file, only the locks of its prefix can be taken."""
    terminal.type("quorate keys generate cluster.key", "export QUORATE_KEY=cluster.key")
    cluster.key = terminal.folder / "cluster.key"
    cluster.form(1)
    write_script(terminal.folder / "report.sh", "echo $QUORATE_LOCK_TOKEN")
    write_script(terminal.folder / "serve.sh", "quorate kv get $QUORATE_LOCK_KEY")
    lock, elect = commands("docs/applications/locks.md", "Run a command under a lock")

    assert int(terminal.type(lock)) < int(terminal.type(lock))
    assert terminal.type(elect) == terminal.type('printf %s "$HOSTNAME"')

    terminal.type(*commands("docs/applications/locks.md", "Locks with a limited key file"))
    terminal.type("quorate lock shop-report --key shop.key -- true")
    terminal.type("quorate lock report --key shop.key -- true", code=1)


def test_a_shell_and_http_attach_keys_to_a_lease(terminal, cluster):
    """The server has no key, because the page's `curl` sends no token."""
    (server,) = cluster.form(1).servers

    assert "revision" in json.loads(terminal.type(*commands(FRAMEWORKS, "A lease in a shell")))
    terminal.type('quorate lease revoke "$lease"')
    assert server.get("workers/host-7") is None


def test_a_recovery_is_undone_and_made_again_with_two_survivors(cluster, tmp_path):
    """One of them has a new address."""
    (alone,) = commands("docs/operations/recovery.md", "Recover a stopped server")
    together = f"{alone} --server s1 --server s2=10.0.0.5:7946"
    (undo,) = commands("docs/operations/recovery.md", "Undo a recovery")
    lost, one, two = (cluster.add() for _ in range(3))
    terminals = [Terminal(tmp_path / server.name, cluster) for server in (one, two)]
    for server, terminal in zip((one, two), terminals, strict=True):
        server.data_dir = terminal.folder / "quorate-data"
    for server in cluster.servers:
        server.start()
    cluster.agree()
    lost.put("kept", "yes")
    cluster.same_state()
    for server in cluster.servers:
        server.kill()

    terminals[0].type(alone, answer="y")
    one.start()
    assert wait_until("an answer", lambda: one.get("kept")) == b"yes"
    one.put("undone", "yes")
    one.stop()
    terminals[0].type(undo, answer="y")

    for terminal in terminals:
        terminal.type(together, answer="y")
    two.address = terminals[1].local("10.0.0.5:7946")
    one.start()
    two.start()
    cluster.agree()
    assert (two.get("kept"), two.get("undone")) == (b"yes", None)


def test_the_example_of_a_configuration_file(terminal, cluster):
    """The server joins its peers with its tag, and a command finds address and key in the same file."""
    (config,) = blocks("docs/reference/config.md")
    text = re.sub(r"/var/lib/quorate|/etc/quorate", str(terminal.folder / "root"), terminal.local(config.text))
    (terminal.folder / "quorate.toml").write_text(text)
    terminal.type("mkdir root", "quorate keys generate root/key")
    cluster.key = terminal.folder / "root/key"
    cluster.add(index=1).start()
    terminal.type("unset QUORATE_ADDRESS QUORATE_BIND; export QUORATE_CONFIG=quorate.toml")

    with terminal.running("quorate start"):
        terminal.succeeds("quorate health --ready")
        members = json.loads(terminal.type("quorate members --format json"))

    assert sorted(member["tags"].get("zone", "") for member in members) == ["", "b"]


def test_the_example_of_a_transaction(terminal, cluster):
    """It takes the key once."""
    cluster.form(1)
    (transaction,) = blocks("docs/reference/http.md")
    post = f"curl --fail http://127.0.0.1:7947/v1/txn?timeout=60 -d '{transaction.text}'"

    assert json.loads(terminal.succeeds(post))["succeeded"]
    assert json.loads(terminal.type(post))["results"][0]["value"] == "me"


def test_three_hosts_with_the_variables_for_hosted(cluster, tmp_path):
    """The page's Flask program is ready on each, and all write to one store."""
    (program,), (variables,) = (
        blocks("docs/applications/web-frameworks.md", "Flask"),
        blocks(FRAMEWORKS, "Three hosts"),
    )
    hosts = [Terminal(tmp_path / name, cluster) for name in "abc"]
    hosts[0].type(f"quorate keys generate {tmp_path}/key")
    sites = [f"127.0.0.1:{cluster.port(index) + 8}" for index in range(3)]
    with ExitStack() as stack:
        for number, (host, site) in enumerate(zip(hosts, sites, strict=True), start=1):
            own = variables.text.replace("BIND=10.0.0.1", f"BIND=10.0.0.{number}")
            host.type(own.replace("/etc/quorate", str(tmp_path)).replace("/var/lib/quorate", "data"))
            (host.folder / "plain.py").write_text(program.text)
            stack.enter_context(host.running(f"gunicorn plain:app --bind {site} --timeout 120"))
        for site in sites:
            hosts[0].succeeds(f"curl --fail {site}/ready")
        visits = [json.loads(hosts[0].succeeds(f"curl --fail -X POST {site}/visit"))["visits"] for site in sites]

    assert visits == sorted(set(visits))


def test_the_fixture_and_the_check_of_a_state_machine(terminal):
    """The page's files, and a test of the reader's own that uses the fixture."""
    for heading in ("Write a state machine", "Check a state machine"):
        program = blocks("docs/applications/state-machines.md", heading)[0].text
        (terminal.folder / program.split()[1]).write_text(program)
    (terminal.folder / "conftest.py").write_text(blocks("docs/applications/testing.md", "Real servers")[0].text)
    own = "def test_kv(kv):\n    kv.put('a', 'b')\n    assert kv.get('a').value == b'b'\n"
    (terminal.folder / "test_own.py").write_text(own)

    assert "2 passed" in terminal.type("PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 pytest")
