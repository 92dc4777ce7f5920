"""Paths as users write them: a leading ~, stray quotes, and detecting that a file has changed."""

import os


def expand_home(path: str) -> str:
    """Expand a leading ~ to the home directory.

    A shell does not expand it after =, as in --data-dir=~/shop, and never sees paths in files or programs.
    """
    # Earlier releases made a folder named ~, and a server may have its data there.
    return os.path.expanduser(path) if lacks_home(path) else path


def lacks_home(path: str) -> bool:
    """Whether a leading ~ has yet to be expanded. It stays if the path exists as written, in a folder named ~."""
    return (path == "~" or path.startswith("~/")) and not os.path.lexists(path)


def is_quoted(text: str) -> bool:
    """Whether quotes around the text are a part of it: Docker's --env-file and arguments in YAML keep them."""
    return len(text) > 1 and text[0] in "'\"" and text.endswith(text[0]) and text.count(text[0]) == 2


def state_of(path: os.PathLike[str] | None) -> tuple[int, int, int] | None:
    """A value that changes when the file is written, replaced or made readable. Symbolic links are followed.

    Returns None if there is no path, or if the file is missing or out of reach.
    """
    try:
        found = None if path is None else os.stat(path)
    except OSError:
        return None
    return None if found is None else (found.st_ino, found.st_size, found.st_ctime_ns)
