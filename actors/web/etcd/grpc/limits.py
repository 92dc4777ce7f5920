"""The limits of gRPC. Those on connections and on their idle time are the same as for HTTP
(actors/web/http/limits.py)."""

from typing import Final

MESSAGE_BYTES_MAX: Final = 3 << 19
"""The largest request, which is 1.5 MiB as in etcd.  The store has a lower limit for what it keeps."""
ANSWER_BYTES_MAX: Final = (2 << 30) - 1
"""The largest response that clients of gRPC take."""
HEADER_BYTES_MAX: Final = 16 << 10
"""The largest header block of a request, both as it is sent and when it is decoded."""
CONTINUATIONS_MAX: Final = 16
"""The frames of a header block after its first."""
SETTINGS_MAX: Final = 32
"""The settings in one frame.  HTTP/2 and gRPC define a dozen."""
CONTROL_FRAMES_MAX: Final = 2_048
"""Pings, settings, resets and the like that a client may send at once, beyond those that answers call for."""
CONTROL_FRAMES_PER_S: Final = 10_000
"""How many further such frames are read from one host in a second."""
CALL_WINDOW_BYTES: Final = 64 << 10
"""What HTTP/2 lets a client send on a call before the server reads it."""
CALLS_PER_CONNECTION_MAX: Final = 1_024
"""The advertised limit on concurrent streams.  Clients hold further calls back."""
CALLS_MAX: Final = 16_384
"""The open calls of all connections together."""
WAITING_CALLS_MAX: Final = 8_192
"""Watches, locks and elections are refused once this many calls are open, which leaves room for other calls."""
HEALTH_CALLS_MAX: Final = 2_048
"""Checks and watches of grpc.health.v1, besides the other calls."""
TIMEOUT_UNITS_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
"""The units of the header `grpc-timeout`."""
