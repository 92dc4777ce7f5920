"""The console's commands, which ask the gateway and print its answers.

Only the console actor imports this module, since aiomonitor takes a third of a second to import.

1. The commands run in aiomonitor's thread, and never touch the server's state.  They run an operation on the server's
   event loop, with a time limit, so that the console answers even while that loop is blocked.
2. A command has to report that it has finished, or the console hangs.  `on_server` does that.
3. Enter on an empty line repeats the last command. So `kill-actor` names an incarnation. If you repeat `kill-actor
   raft@1`, it does not kill the restarted `raft@2`.
4. aiomonitor's command group is global to the process.  So the commands are added once, and find their server's
   `NodeMonitor` in click's `context.obj`.
"""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from functools import wraps
from secrets import token_urlsafe
from typing import Any, cast

import click
from aiomonitor import Monitor, monitor_cli
from aiomonitor.context import command_done, current_monitor
from aiomonitor.termui.commands import auto_async_command_done, custom_help_option, do_signal, print_fail

from actors.edge.console.access import SECRET, install
from actors.edge.console.views import actors_view, dead_letters_view, list_view, members_view, peers_view, status_view
from actors.runtime.actor import AskError
from transport.address import Address
from transport.errors import QuorateError
from transport.telemetry.audit import ANONYMOUS, OK, REFUSED, AuditedChange
from transport.util.text import escaped, escaped_lines, with_texts

ANSWER_TIMEOUT_S = 2.0

Operate = Callable[[str, Mapping[str, Any]], Awaitable[Any]]
"""Runs an operation of the gateway, given its name and arguments, on the server's event loop."""

Ask = Callable[..., Awaitable[str]]
"""The body of a command, such as `members`.  It takes the `NodeMonitor` and the command's arguments, and returns the
text to print.  Its docstring is the command's help."""


class NodeMonitor(Monitor):
    """aiomonitor for one server, on three ports in a row, without its Python prompt."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        server: str,
        host: str,
        first_port: int,
        operate: Operate,
        is_for_own_user: bool = True,
    ) -> None:
        super().__init__(
            loop,
            host=host,
            termui_port=first_port,
            webui_port=first_port + 1,
            console_port=first_port + 2,
            console_enabled=False,
        )
        self.prompt = f"{server} >>> "
        self.page = Address(host, first_port + 1)
        self.secret = token_urlsafe()
        self.is_for_own_user = is_for_own_user
        self._operate = operate
        register_commands()
        install()

    async def cancel_monitored_task(self, task_id: str | int) -> str:
        """Cancel a task, for the command `cancel` or the web page."""
        with AuditedChange("task.cancel", ANONYMOUS, "console", details={"target": task_id}).logged():
            return await super().cancel_monitored_task(task_id)

    def on_server_loop(self, op: str, arguments: Mapping[str, Any]) -> Future[Any]:
        """Run an operation on the server's event loop, from any thread."""

        async def run() -> Any:
            return await self._operate(op, arguments)

        return asyncio.run_coroutine_threadsafe(run(), self._monitored_loop)

    async def answer(self, op: str, **arguments: Any) -> Any:
        """Run an operation, from the console's event loop.  Raises TimeoutError when the server is too busy.

        The texts in the answer are escaped, because a name or a tag could hold control characters for the terminal.
        """
        answer = await asyncio.wait_for(asyncio.wrap_future(self.on_server_loop(op, arguments)), ANSWER_TIMEOUT_S)
        return with_texts(answer, escaped)


def on_server(ask: Ask) -> Callable[..., None]:
    """Make a command from a coroutine that asks the server and returns the text to print."""

    @auto_async_command_done
    async def print_answer(context: click.Context, arguments: Mapping[str, Any]) -> None:
        try:
            click.echo(await ask(context.obj, **arguments))
        except TimeoutError:
            print_fail(f"the server did not answer within {ANSWER_TIMEOUT_S:g} s; 'stacktrace' shows what it is doing")
        except (QuorateError, AskError) as error:
            print_fail(escaped_lines(str(error)))

    @wraps(ask)
    def command(context: click.Context, **arguments: Any) -> None:
        monitor = cast("NodeMonitor", context.obj)
        # aiomonitor shows its next prompt when this event is set. Parsing the help option has already set it, so the
        # prompt would come before the answer.
        command_done.get().clear()
        monitor._termui_tasks.add(monitor._ui_loop.create_task(print_answer(context, arguments)))

    return command


def complete_actor(context: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
    """Complete the argument of `kill-actor` as NAME@INCARNATION.  It offers nothing if the server is too busy."""
    monitor = cast("NodeMonitor | None", current_monitor.get(None))
    if monitor is None:
        return []
    try:
        rows = monitor.on_server_loop("actors.list", {}).result(timeout=0.5)
    except TimeoutError, QuorateError, AskError:
        return []
    names = [f"{row['name']}@{row['incarnation']}" for row in rows]
    return [name for name in names if name.startswith(incomplete)]


async def members(monitor: NodeMonitor) -> str:
    """Show the members as gossip sees them"""
    return members_view(await monitor.answer("members"))


async def raft(monitor: NodeMonitor) -> str:
    """Show this server's role, the leader and the Raft configuration"""
    status, peers = await asyncio.gather(monitor.answer("status"), monitor.answer("raft.peers"))
    return f"{status_view(status)}\n\n{peers_view(peers)}"


async def actors(monitor: NodeMonitor) -> str:
    """Show the actors with their incarnations"""
    return actors_view(await monitor.answer("actors.list"))


async def mailboxes(monitor: NodeMonitor) -> str:
    """Show how full the mailboxes are"""
    return list_view(await monitor.answer("actors.mailboxes"))


async def dead_letters(monitor: NodeMonitor) -> str:
    """Show the messages that could not be delivered"""
    return dead_letters_view(await monitor.answer("actors.dead_letters"))


async def kill_actor(monitor: NodeMonitor, target: str) -> str:
    """Kill an actor, given as NAME@INCARNATION (such as raft@1); its supervisor restarts it"""
    return str((await monitor.answer("actors.kill", target=target))["result"])


async def web(monitor: NodeMonitor) -> str:
    """Show the address of the web page, which only a browser on this machine can open"""
    return f"http://{monitor.page}/?{SECRET}={monitor.secret}"


def _audited_signal(signame: str, send: Any = do_signal.callback) -> None:
    """Replace aiomonitor's command `signal` with one that writes an audit line. `send` is the original command."""
    # The line comes first: the signal may end the process.
    AuditedChange("signal", ANONYMOUS, "console", details={"name": signame}).log(
        OK if hasattr(signal, signame) else REFUSED
    )
    send(signame=signame)


def register_commands() -> None:
    """Add the commands to aiomonitor's, once in a process."""
    do_signal.callback = _audited_signal
    for name, ask in {"members": members, "raft": raft, "actors": actors, "mailboxes": mailboxes, "web": web}.items():
        _register(name, ask)
    _register("dead-letters", dead_letters)
    _register("kill-actor", click.argument("target", shell_complete=complete_actor)(kill_actor))


def _register(name: str, ask: Ask) -> None:
    if name not in monitor_cli.commands:
        # `click.argument` notes an argument on the coroutine, and `wraps` in `on_server` copies it to the command.
        monitor_cli.command(name=name)(custom_help_option(on_server(ask)))
