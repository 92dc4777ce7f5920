"""The option --backup-key of `backup`, `restore`, `check` and `export`.

`with_key` wraps a folder or a bucket, so that its files are encrypted and decrypted on their way. `decrypted` opens a
single file. If you give a key, an unencrypted file is suspect, because anyone could have written it.

An encrypted file begins with the fingerprint of its key. When a key is replaced, the target keeps the old one in a form
that only the new one opens, so the latest key is enough for older backups too.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import BinaryIO

import click

from commands.common.printing import say
from quorate.settings.environment import KeySetting, environment
from quorate.settings.option_types import FILE
from storage.backup.encrypted_target import BackupKeyring, EncryptedTarget
from storage.backup.encryption import (
    HEAD_BYTES,
    BackupKey,
    ForgedError,
    as_file,
    decrypt,
    fingerprint_in,
    load_backup_key,
    wrong_key,
)
from storage.backup.file_format import WHY_FORGED, BackupError, BackupKeyError
from storage.backup.target import PIECE_BYTES, Target, TargetError
from transport.util.text import escaped


def _load(ctx: click.Context, _param: click.Parameter, path: Path | None) -> BackupKey | None:
    # `backup_key_file` reads this, so that a command that we print for the user can name the same file.
    ctx.meta[__name__] = path
    # click parses resiliently while it completes a word for the shell.
    return load_backup_key(path) if path and not ctx.resilient_parsing else None


backup_key_option = click.option(
    "--backup-key",
    cls=KeySetting,
    envvar=environment("--backup-key"),
    type=FILE,
    callback=_load,
    help="The file with the key that encrypts the backups. You can also name the file in QUORATE_BACKUP_KEY, or "
    "put the key itself in QUORATE_BACKUP_KEY_TEXT.",
)


def backup_key_file() -> Path | None:
    """The file of the running command's backup key."""
    context = click.get_current_context(silent=True)
    return context.meta.get(__name__) if context else None


def with_key(target: Target, key: BackupKey | None, *, takes_plain: bool = True) -> EncryptedTarget:
    """Wrap a target, so that it encrypts and decrypts with the key.

    If there is a key, the first plain file that is read draws a warning. Without `takes_plain`, it is refused instead.
    """
    has_warned = False

    def on_plain(location: str) -> None:
        nonlocal has_warned
        if not takes_plain:
            raise BackupKeyError(
                f"{location} is not encrypted, so anyone who can write to the target could have made it. If it was "
                "written before you added the backup key, add --restore-plain"
            )
        if not has_warned:
            has_warned = True
            _warn_of_plain(location)

    return EncryptedTarget(target, BackupKeyring(key), on_plain)


def decrypted(file: BinaryIO, shown: str, key: BackupKey | None, home: Target | None = None) -> BinaryIO:
    """The decrypted content of a file, or the content itself if the file is plain. The result may not be seekable.

    The user has named this file and may have renamed it, so its name is not checked against the one it was encrypted
    under.

    shown: the file's name for messages.
    home: the folder or bucket in which the file lies. If `key` does not fit, we look there for an older key that does.
    """
    head = file.read(HEAD_BYTES)
    if not (fingerprint := fingerprint_in(head)):
        if key:
            _warn_of_plain(shown)
        # The head that we have read belongs to the content, so it has to be given back.
        if not file.seekable():
            return as_file(chain([head], iter(lambda: file.read(PIECE_BYTES), b"")))
        file.seek(file.tell() - len(head))
        return file
    # `key` may have replaced the key of this file. If the search fails, the error below names the key that is needed.
    fitting = key if key and key.fingerprint == fingerprint else None
    if key and home and not fitting:
        with suppress(TargetError):
            fitting = asyncio.run(with_key(home, key).find_key(fingerprint))
    if fitting is None:
        raise wrong_key(shown, fingerprint, key)

    def pieces() -> Iterator[bytes]:
        try:
            yield from decrypt(fitting, head, file)
        except ForgedError:
            raise BackupError(f"{shown} is damaged ({WHY_FORGED}): use another backup") from None

    return as_file(pieces())


def _warn_of_plain(location: str) -> None:
    say(f"warning: {escaped(location)} is not encrypted, so the backup key cannot prove that it is authentic", err=True)
