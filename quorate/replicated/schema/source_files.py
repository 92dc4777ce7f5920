"""The source files from which a class gets its defaults and its validators.

A new release is checked against the stored data, but a restart usually is not. Values alone cannot tell the two
apart: a default that is now 9 may come from an edit, or from the environment. So the store's list of releases has a
digest of these files for each release that has served. A process with such a digest counts as a restart, even if its
defaults differ.

The files have a second use. `mentions` and the `spells_out` methods search their text, because a default that the
source spells out is a constant, and is neither a secret nor random.
"""

import linecache
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from datetime import date
from functools import cached_property
from hashlib import sha256
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

_DIGEST_CHARS: Final = 12
_IMPORT: Final = re.compile(r"^(?:lazy )?(?:from ([\w.]+) )?import (\([^)]*\)|.*)", re.MULTILINE)
"""Finds the imports that are not indented, and captures what follows `from` and `import`. An import inside a function
may have run in one process and not in another, so it would give the same release two digests."""


class _SourceFile(NamedTuple):
    digest: bytes
    imports: list[str]
    spec: object
    """The module's `__spec__`. A reload gives it a new one, which shows that the file has to be read again."""


_files: Final[WeakKeyDictionary[ModuleType, _SourceFile]] = WeakKeyDictionary()
"""Each file as it was when a class first needed it. A deploy may replace it while the process is still running."""


class SourceFiles:
    """The modules that define some classes, and all that they import, as far as the program's own code goes.

    Make a `SourceFiles` as soon as a class is defined, even if you need it only later. That caches the digests of the
    files that Python has loaded, before a deploy can replace them.
    """

    def __init__(self, classes: Iterable[type]) -> None:
        waiting = [cls.__module__ for cls in classes]
        own_packages = {name.partition(".")[0] for name in waiting}
        digests, seen = set[bytes](), set[str]()
        self.own_modules: dict[str, ModuleType] = {}
        """The program's own modules by their names, as opposed to those of its libraries."""
        while waiting:
            name = waiting.pop()
            package = name.partition(".")[0]
            # An upgrade of Python or of Quorate is no release of the program.
            if name in seen or package == "quorate" or package in sys.stdlib_module_names:
                continue
            seen.add(name)
            module = sys.modules[name] if name in sys.modules else _unloaded_module(name)
            if not isinstance(module, ModuleType):  # `_imports_in` also lists names such as those of functions.
                continue
            file = _file_of(module)
            digests.add(file.digest)
            # A module outside site-packages or dist-packages is the program's own, as is one in the package of one of
            # the classes. We follow only the imports of those. Of a library, only the imported file is in the digest.
            if package in own_packages or "-packages" not in _path_of(module):
                self.own_modules[name] = module
                waiting += file.imports
        self.digest = sha256(b"".join(sorted(digests))).hexdigest()[:_DIGEST_CHARS]
        """Identifies the release. It has no names of modules, so it stays the same if a file is run as `__main__`."""

    def mentions(self, text: str) -> bool:
        """Whether the program's files have this text. If so, it is neither a secret nor random."""
        encoded = text.encode(errors="replace")
        return any(encoded in content for content in self._contents)

    def spells_out(self, texts: list[str]) -> bool:
        """Whether the program's files have a list or a tuple that begins with these texts, in this order.

        For ["red", "blue"], the pattern finds `["red", "blue"]` and also `(Color.RED, Color.BLUE)`, because it ignores
        case, and allows names, dots, spaces and quotes around each text.
        """
        items = (rf"[\w.\s'\"]*?{re.escape(text)}[\w.\s'\"]*" for text in texts)
        pattern = re.compile(f"[\\[(]{','.join(items)}".encode(errors="replace"), re.IGNORECASE)
        return any(pattern.search(content) for content in self._contents)

    def spells_out_day(self, day: date) -> bool:
        """Whether the program's files have a day, as in `date(2030, 6, 1)` or "2030-06-01"."""
        pattern = rf"""[("']\s*(year=)?{day.year}\W+(month=)?0?{day.month}\W+(day=)?0?{day.day}(?!\d)""".encode()
        return any(re.search(pattern, content) for content in self._contents)

    @cached_property
    def _contents(self) -> list[bytes]:
        return [*map(_content_of, self.own_modules.values())]


def _unloaded_module(name: str) -> ModuleType | None:
    """An empty module with the file of one that this process has not loaded, or None if there is no such module.

    A lazy import loads its module only at the first use, and the digest must be the same before and after that.
    """
    spec = _spec_of(name)
    if spec is None:
        return None
    module = ModuleType(name)
    module.__file__ = spec.origin if spec.has_location else None
    module.__package__ = name if spec.submodule_search_locations is not None else name.rpartition(".")[0]
    return module


def _spec_of(name: str) -> ModuleSpec | None:
    """Find a module without running any code. `find_spec` would import the packages of a dotted name."""
    package, _, last = name.rpartition(".")
    if not package:
        with suppress(ImportError, ValueError):  # It is no module's name, or a module that has no spec.
            return find_spec(name)
        return None
    loaded = sys.modules.get(package)
    parent = _globals_of(loaded).get("__spec__") if isinstance(loaded, ModuleType) else _spec_of(package)
    if parent is None or parent.submodule_search_locations is None:
        return None
    return PathFinder.find_spec(last, [*parent.submodule_search_locations])


def _globals_of(module: ModuleType) -> dict[str, Any]:
    """Return a module's variables without asking it for an attribute, which would make a lazy module load itself."""
    names: dict[str, Any] = object.__getattribute__(module, "__dict__")
    return names


def _path_of(module: ModuleType) -> str:
    return str(_globals_of(module).get("__file__") or "")


def _content_of(module: ModuleType) -> bytes:
    """The source of a module, or else its compiled file. It is empty for a program such as that of `python -c`."""
    path = _path_of(module)
    with suppress(OSError, ValueError):
        return Path(path).read_bytes()
    # This finds a module in a zip file.
    return "".join(linecache.getlines(path, _globals_of(module))).encode(errors="replace") if path else b""


def _file_of(module: ModuleType) -> _SourceFile:
    spec = _globals_of(module).get("__spec__")
    if module in _files and _files[module].spec is spec:
        return _files[module]
    content = _content_of(module)
    file = _SourceFile(sha256(content).digest(), _imports_in(content.decode(errors="replace"), module), spec)
    if content:  # A file that could not be read is tried again next time.
        _files[module] = file
    return file


def _imports_in(source: str, module: ModuleType) -> list[str]:
    """Return all names that may be those of imported modules.

    `from shop import rows` gives "shop" and "shop.rows", because the text does not show whether `rows` is a module. The
    caller ignores the names that are no modules.
    """
    found = []
    for origin, listed in _IMPORT.findall(source):
        names = re.findall(r"[\w.]+", listed)
        if origin:
            with suppress(ImportError):  # The line may be a part of a docstring.
                package = resolve_name(origin, _globals_of(module).get("__package__"))
                found += [package, *(f"{package}.{name}" for name in names)]
        else:
            found += names
    return found
