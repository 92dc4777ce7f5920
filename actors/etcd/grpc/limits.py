"""The limits of gRPC.  Connections, silence and slow readers have those of HTTP."""

from typing import Final

MESSAGE_BYTES_MAX: Final = 3 << 19
"""etcd's limit.  The store has a lower one for what it keeps."""
ANSWER_BYTES_MAX: Final = (2 << 30) - 1
"""The most that clients of gRPC take."""
HEADER_BYTES_MAX: Final = 16 << 10
CONTINUATIONS_MAX: Final = 16
"""The frames of a header block after its first."""
SETTINGS_MAX: Final = 32
"""The settings in one frame.  HTTP/2 and gRPC define a dozen."""
CONTROL_FRAMES_MAX: Final = 2_048
"""Pings, settings, resets and the like that a client may send at once, beyond those that answers call for."""
CONTROL_FRAMES_PER_S: Final = 10_000
"""How fast further ones of a host are read."""
CALL_WINDOW_BYTES: Final = 64 << 10
"""What HTTP/2 lets a client send on a call before the server reads it."""
CALLS_PER_CONNECTION_MAX: Final = 1_024
"""The advertised limit on concurrent streams.  Clients hold further calls back."""
CALLS_MAX: Final = 16_384
WAITING_CALLS_MAX: Final = 8_192
"""The limit on watches, locks and elections, which leaves room for other calls."""
HEALTH_CALLS_MAX: Final = 2_048
"""Checks and watches of grpc.health.v1, besides the other calls."""
TIMEOUT_UNITS_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
"""The units of the header `grpc-timeout`."""
