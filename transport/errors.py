"""The base class of all errors that end a shell command, and the errors of the transport.

Their text is for people: one line that says what failed, why, and what to try. Errors that never leave the process (a
frame that does not decode, a full mailbox) are defined beside the code that raises them.
"""

from transport.util.public import public


@public
class QuorateError(Exception):
    """The base class of Quorate's errors. A command that fails with the error exits with `exit_code`."""

    exit_code = 1
    is_final = False
    """Whether an actor that has failed with it would fail again, and so is not restarted."""


class LinkError(QuorateError):
    """A server's address cannot be served: it is in use, is not an address of this machine, or may not be exposed."""


@public
class AddressError(QuorateError, ValueError):
    """A text is not an address of the form HOST:PORT."""

    exit_code = 2


@public
class ConfigError(QuorateError):
    """A setting cannot work. The message names the setting and says what to try."""

    exit_code = 2


@public
class KeyFileError(QuorateError):
    """A key file cannot be read, or it does not hold a key."""

    exit_code = 2


class KeySaveError(QuorateError):
    """A key file cannot be written."""


class UnreachableError(QuorateError):
    """No server answers at an address."""

    exit_code = 3
