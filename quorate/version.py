"""The version, where programs import it.  transport/version.py defines it, below all packages that report it."""

from transport.version import __version__

__all__ = ["__version__"]
