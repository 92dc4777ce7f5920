"""An application keeps working through a rotation of the cluster key, from the files of its own host."""

import os
import pickle
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from threading import Event, Thread

import pytest

from quorate import Refused, SyncClient, Unreachable, hosted
from tests.support.command import typed
from tests.support.hosting import HOLD, Host
from tests.support.waiting import DEADLINE_S, wait_until
from transport.key_text import KEY_TEXT, one_line
from transport.keys import generate, limited_client, load, save

pytestmark = pytest.mark.cluster

RUN = ("-m", "quorate", "run", "--", sys.executable)
FORKS_LATER = """
import os, signal, time, quorate
server = quorate.hosted(timeout_s=60)
client = server.start()
print("entered", flush=True)
while not os.path.exists("fork"):
    time.sleep(0.05)
if not os.fork():
    client.kv.put("child", str(server.is_ready()))
    os._exit(0)
signal.pause()
"""


class KeyedHost(Host):
    """A host whose key file is a link, as in a mounted secret.  This process is one of its workers."""

    def __init__(self, folder, monkeypatch):
        super().__init__(folder)
        self._monkeypatch = monkeypatch
        self.old, self.new, self.secret = (folder / name for name in ("old.key", "new.key", "secret"))
        save(self.old, generate())
        save(self.new, generate())
        self.mount(self.old)
        self.variables |= {"QUORATE_KEY": str(self.secret), "QUORATE_DATA_DIR": str(self.data_dir)}

    def mount(self, file):
        (self.folder / "link").symlink_to(file)
        os.replace(self.folder / "link", self.secret)

    def mount_limited(self, whole):
        save(file := whole.with_suffix(".shop"), limited_client(load(whole), "write", ("shop/",)))
        self.mount(file)

    def rotate(self):
        for arguments in ((self.new, "--key", self.old), ("--finish", "--key", self.new)):
            assert typed("keys", "rotate", *map(str, arguments), "--address", self.address).code == 0

    @contextmanager
    def serving(self, *arguments):
        for name, value in self.variables.items():
            self._monkeypatch.setenv(name, value)
        with self.running(*arguments):
            wait_until("the application has started", lambda: "entered" in self.log)
            yield


@pytest.fixture
def host(tmp_path, monkeypatch):
    return KeyedHost(tmp_path / "host", monkeypatch)


@contextmanager
def writing(client):
    """Write without a pause.  No write may fail, or be applied twice."""
    is_over = Event()

    def write():
        revision = client.kv.put("shop/busy", "")
        while not is_over.is_set():
            revision = client.kv.put("shop/busy", "", revision=revision)

    with ThreadPoolExecutor() as pool:
        writes = pool.submit(write)
        try:
            yield
        finally:
            is_over.set()
        writes.result()


@contextmanager
def watching(client):
    """Watch a busy prefix, and a key that stays quiet until the end.  Each change must come once, and in order."""
    first, busy, quiet = client.kv.put("shop/quiet", ""), [], []

    def follow(key, revisions):
        for update in client.kv.watch(key, prefix=True, after=first):
            revisions.append(update.revision)
            if update.changes[0].key == "shop/quiet":
                return

    for arguments in (("shop/", busy), ("shop/quiet", quiet)):
        Thread(target=follow, args=arguments, daemon=True).start()
    yield
    last = client.kv.put("shop/quiet", "end")
    wait_until("both watches have the last change", lambda: last in busy and last in quiet)
    assert (busy, quiet) == ([*range(first + 1, last + 1)], [last])


@pytest.mark.parametrize(("under", "given_as"), [(RUN, "text"), ((), "file")], ids=["run", "hosted"])
@pytest.mark.slow
def test_old_new_and_forked_workers_follow_their_server_to_the_new_key(host, under, given_as):
    if given_as == "text":
        del host.variables["QUORATE_KEY"]
        host.variables[KEY_TEXT] = one_line(host.old.read_text())
    server = hosted(timeout_s=DEADLINE_S)
    with host.serving(*under, "-c", FORKS_LATER), server as client:
        with client.lock("job", ttl_s=60) as lock, watching(client), writing(client):
            host.rotate()
            assert client.call("keys.list")[0]["holds"] == [load(host.new).fingerprint]
            assert client.holder("job").revision == lock.token
        wait_until("the application is ready", server.is_ready)
        (host.folder / "fork").touch()
        assert wait_until("a forked worker writes", lambda: client.kv.get("child")).value == b"True"
        pickled = pickle.dumps(client)
        assert load(host.new).client.secret not in pickled
        with hosted(timeout_s=DEADLINE_S) as late, pickle.loads(pickled) as copy:  # noqa: S301 - made above
            assert late.kv.put("late", "") == copy.kv.get("late").revision


@pytest.mark.slow
def test_a_limited_worker_is_not_ready_until_its_own_file_is_replaced(host, monkeypatch):
    with host.serving(*RUN, "-c", HOLD), ExitStack() as stack:
        host.mount_limited(host.old)
        beside, alone = hosted(timeout_s=DEADLINE_S), hosted(timeout_s=DEADLINE_S)
        clients = [stack.enter_context(beside)]
        monkeypatch.setenv("QUORATE_CLIENT_ONLY", "true")
        monkeypatch.setenv("QUORATE_ADDRESS", host.address)
        monkeypatch.setenv("QUORATE_DATA_DIR", str(host.folder / "unused"))
        clients.append(stack.enter_context(alone))
        wait_until("both are ready", lambda: beside.is_ready() and alone.is_ready())

        host.rotate()
        wait_until("neither is ready", lambda: not beside.is_ready() and not alone.is_ready())
        host.secret.write_text("[serv")  # as in the middle of a copy
        for client in clients:
            with pytest.raises(Unreachable, match="was it rotated"):
                client.kv.put("till", "")

        host.mount_limited(host.new)
        wait_until("both are ready again", lambda: beside.is_ready() and alone.is_ready())
        for client in clients:
            client.kv.put("shop/a", "")
            with pytest.raises(Refused):
                client.kv.put("till", "")


@pytest.mark.slow
def test_a_client_whose_file_is_replaced_before_the_rotation_loses_no_write_or_update(host):
    with host.serving("-c", HOLD):
        host.mount_limited(host.old)
        with (
            SyncClient(host.address, key=host.secret, timeout_s=DEADLINE_S) as client,
            watching(client),
            writing(client),
        ):
            host.mount_limited(host.new)
            host.rotate()
            client.kv.put("shop/a", "")
