"""The console actor: it starts and stops aiomonitor.

aiomonitor runs in a thread with an event loop of its own, and takes a third of a second to import.  It has three ports:
a telnet server, a web page, and a Python prompt, which is off.  People who reach them can cancel tasks of this process
and send it signals.  So the console listens on loopback, only if it was asked for, and lets in only the server's own
user and root.
"""

import asyncio
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

from actors.config import CONSOLE_PORTS
from actors.edge.console.ports import CONSOLE_HOST, check_console_ports
from actors.edge.gateway.data.messages import OperatorRequest
from actors.runtime.actor import Actor, Context
from transport.errors import QuorateError
from transport.protocol import Code, Response, decode_payload, encode_payload
from transport.system.forks import label_ports
from transport.telemetry.logs import logger
from transport.util.program_name import PROGRAM

if TYPE_CHECKING:
    from actors.edge.console.commands import NodeMonitor


START_TIMEOUT_S = 25.0
"""An overloaded machine can need over ten seconds to import aiomonitor, and a failed start ends the server."""
OPERATION_TIMEOUT_S = 2.0


log = logger("quorate.console")


class ConsoleActor(Actor):
    """Owns the console's thread.

    server: the server's name, for the prompt.  is_for_own_user: the telnet port checks which system user connects.
    That check is off, for example, on a server that has no cluster key and runs with --insecure.
    """

    def __init__(self, context: Context, server: str, first_port: int, *, is_for_own_user: bool = True) -> None:
        super().__init__(context)
        self._is_for_own_user = is_for_own_user
        self._server = server
        self._first_port = first_port
        self._monitor: NodeMonitor | None = None

    async def on_start(self) -> None:
        """Start the console.  Raises ConsoleError when a port is taken."""
        check_console_ports(self._first_port)
        monitor = await in_thread(self._make_monitor, asyncio.get_running_loop(), timeout_s=START_TIMEOUT_S)
        await in_thread(monitor.start, timeout_s=START_TIMEOUT_S)
        # The command `stacktrace` would show the thread that called `start`.  It has to show the server's event loop.
        monitor._event_loop_thread_id = threading.get_ident()
        self._monitor = monitor
        # A child that the program forks closes the labelled sockets, so that it does not keep these ports taken.
        label_ports(CONSOLE_HOST, range(self._first_port, self._first_port + CONSOLE_PORTS))
        log.info(
            "console: %s console --monitor-port %d (type web there for the address of its web page)",
            PROGRAM,
            self._first_port,
        )

    async def on_stop(self) -> None:
        """Close the console's ports and end its thread."""
        if self._monitor is not None:
            # In a thread: close() waits for running commands, which wait for this event loop.
            await in_thread(self._monitor.close, timeout_s=4.0)
            self._monitor = None

    async def operate(self, op: str, arguments: Mapping[str, Any]) -> Any:
        """Run an operation of the gateway, as a client would.  Raises QuorateError with the gateway's reason."""
        request = OperatorRequest(op, encode_payload(dict(arguments)), round(OPERATION_TIMEOUT_S * 1000))
        answer: Response = await self.context.ref("gateway").ask(request, timeout_s=OPERATION_TIMEOUT_S)
        if answer.code != Code.OK:
            raise QuorateError(answer.message or answer.code)
        return decode_payload(answer.payload)

    def _make_monitor(self, loop: asyncio.AbstractEventLoop) -> NodeMonitor:
        # Imported here, in a thread: that takes a third of a second, which would stop the server's event loop.
        from actors.edge.console.commands import NodeMonitor

        return NodeMonitor(loop, self._server, CONSOLE_HOST, self._first_port, self.operate, self._is_for_own_user)


async def in_thread[T](function: Callable[..., T], *args: Any, timeout_s: float) -> T:
    """Run a blocking function in a daemon thread.  Raises TimeoutError when it does not end in time.

    `asyncio.to_thread` will not do, because the process waits for those threads when it exits, and a console that hangs
    must not delay the exit.
    """
    done: Future[T] = Future()
    # A running future cannot be cancelled by the timeout, so the thread can still set its result when it ends late.
    done.set_running_or_notify_cancel()

    def run() -> None:
        try:
            done.set_result(function(*args))
        except Exception as error:
            done.set_exception(error)

    threading.Thread(target=run, name="console", daemon=True).start()
    return await asyncio.wait_for(asyncio.wrap_future(done), timeout_s)
