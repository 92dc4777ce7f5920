"""A server on the loopback with all its ports open, and users who have a token and a key file each."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Final

from attrs import define

from tests.ports import HOST, free_ports
from tests.support.process import Process
from transport import keys

ROOT: Final = Path(__file__).resolve().parents[2]
USERS: Final[dict[str, tuple[keys.Role, str]]] = {
    "admin": ("write", ""),
    "steady": ("write", "till/"),
    "writer": ("write", "shop/"),
    "reader": ("read", "shop/"),
}


def token_of(user: str) -> str:
    """The bearer token of a user."""
    return f"benchmark-token-of-{user}"


def write_users(folder: Path) -> None:
    """Write the cluster's key, the users' key files and the file of tokens."""
    keys.save(folder / "cluster.key", keys.generate())
    key, tokens = keys.load(folder / "cluster.key"), ""
    for user, (role, prefix) in USERS.items():
        keys.save(
            folder / f"{user}.key", keys.limited_client(key, role, (prefix,)) if prefix else keys.client_only(key)
        )
        digest = sha256(token_of(user).encode()).hexdigest()
        tokens += f'[[token]]\nname = "{user}"\nsha256 = "{digest}"\nrole = "{role}"\nprefixes = ["{prefix}"]\n'
    (folder / "tokens.toml").write_text(tokens)


@define
class SecuredServer:
    """Where a server is, in a form that other processes can be sent.  folder: has the files of `write_users`."""

    folder: Path
    address: str
    http: int
    etcd: int
    log: Path
    pid: int

    def is_running(self) -> bool:
        """Whether its process has not ended."""
        return "zombie" not in Path(f"/proc/{self.pid}/status").read_text()


@contextmanager
def secured_server(
    folder: Path,
    *options: str,
    program: Sequence[str] = (sys.executable, "cli.py"),
    checkout: Path = ROOT,
    port: int = 0,
) -> Iterator[SecuredServer]:
    """Start a server, and kill it in the end. If you give the first port of an earlier server, it gets its data."""
    port = port or free_ports(3)
    own, http, etcd = (f"{HOST}:{port + step}" for step in range(3))
    command = [*program, "start", f"--name=s{port}", f"--bind={own}", f"--http={http}", f"--etcd={etcd}", *options]
    command += [f"--data-dir={folder}/{port}", f"--key={folder}/cluster.key", f"--http-tokens={folder}/tokens.toml"]
    with Process(folder, str(port), *command, cwd=checkout) as process:
        yield SecuredServer(folder, own, port + 1, port + 2, process.log, process.pid)
