"""`Lease`, which is renewed for as long as its `async with` lasts.

The servers end a lease by the log's time, which stands still while the cluster cannot commit. The client goes by its
own clock instead, which runs on even while the machine sleeps, and counts from before it sent the renewal. So the
client gives a lease up before the servers do. Between those two moments the lease is overdue: `is_held` is false, but a
renewal may still succeed.

A task renews the lease. If the lease is lost, that task cancels the task inside the `async with`, and `_end` turns the
cancellation into LeaseLost. A cancelled body may be unable to send anything, so the lease is revoked by a task of the
client's `Cleanup`, and `outcome` waits for that task without cancelling it.

`Lock` is built on a lease, and also uses its `_lose`, `_lost` and `_release`. `note_start` turns off the warning about
a lease that was never entered.
"""

import asyncio
from collections.abc import Callable
from types import TracebackType
from typing import Final, Self

from quorate.cleanup import cleanup_of, outcome
from quorate.errors import LeaseLost
from quorate.key_value import KeyValue
from quorate.unstarted import NeedsStart, note_start
from quorate.watch import is_transient
from transport.client.errors import ClientError, ClusterReplaced, NotFound, TurnedAway
from transport.system.clock import boot_time

RENEWALS: Final = 3
"""How many times a lease is renewed per `ttl_s`."""
RETRY_S: Final = 0.2
"""The pause after a failed attempt, and the least time that a renewal is given."""
LOOK_S: Final = 1.0
"""How often the clock is read: the event loop's timers stand still while the machine sleeps."""
ENTERED_TWICE: Final = (
    "this Lock or Lease is already in use, and one object can have only one holder. Create a separate Lock for each "
    "task or thread with client.lock(...)"
)


class Lease(NeedsStart):
    """A lease that is renewed automatically while you are inside its `async with` block.

    You get a lease from `client.lease(ttl_s=10)`.

    id: The id of the lease. A key that you write with `put(..., lease=lease.id)` is removed when the lease expires or
        is revoked.

    If the lease is lost, the body of the `async with` is cancelled and LeaseLost is raised. A program that is paused
    for longer than `ttl_s` notices the loss only after it resumes. So if two programs must never do something at the
    same time, a lease is not enough, and you also need the `token` of a `Lock`.

    Only one task at a time can use a `Lease` object. Entering it while it is in use raises RuntimeError, but you can
    enter it again after the `with` block has exited.
    """

    def __init__(self, kv: KeyValue, ttl_s: float, *, clock: Callable[[], float] = boot_time) -> None:
        self._clock = clock
        self._kv = kv
        self._ttl_s = ttl_s
        self.id = 0
        self._is_entered = False
        self._lost = ""
        """Why the lease was lost, as the end of a sentence; "" while it is not known to be."""
        self._expires_at = 0.0
        """By `_clock`. It is never later than the lease's end on the servers."""
        self._body: asyncio.Task[object] | None = None
        """The task inside the `async with`, which a loss cancels."""
        self._cancelled_before = 0
        """How often the task had been cancelled before it entered. It may be cleaning up after those."""
        self._renewer: asyncio.Task[None] | None = None
        self._has_left: asyncio.Future[None]
        """Done once the `with` block is left. A closing client waits for this if the body was cancelled."""

    @property
    def is_held(self) -> bool:
        """True if the lease is still valid according to this program's clock.

        This does not ask a server.
        """
        return not self._lost and self._clock() < self._expires_at

    async def __aenter__(self) -> Self:
        note_start(self)
        if self._is_entered:
            raise RuntimeError(ENTERED_TWICE)
        self._is_entered = True
        try:
            await self._begin()
        except BaseException:
            self._is_entered = False
            raise
        return self

    async def _begin(self) -> None:
        loop = asyncio.get_running_loop()
        began = self._clock()
        self.id = await self._kv.grant(self._ttl_s)
        self._lost = ""
        self._expires_at = began + self._ttl_s
        self._body = asyncio.current_task()
        self._cancelled_before = self._body.cancelling() if self._body is not None else 0
        self._has_left = cleanup_of(self._kv._machine).hold()
        self._renewer = loop.create_task(self._renew_until_lost(), name=f"lease {self.id}")

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self._end(error)
        finally:
            self._is_entered = False

    async def _end(self, error: BaseException | None) -> None:
        """Revoke the lease, or raise LeaseLost if it has not lasted. error: what the body has raised.

        - If the lease is known to be lost, there is nothing to revoke, and we raise LeaseLost.
        - If it is held, we revoke it, and raise nothing even if that fails.
        - If it is overdue, the revoke decides: a success shows that the lease has lasted, and a failure raises.
        """
        assert self._renewer is not None, "it was entered"
        is_overdue = not self.is_held
        # This comes before any `await`, because `is_held` must be false during the release.
        self._expires_at = 0.0
        self._renewer.cancel()
        if not self._has_left.done():
            self._has_left.set_result(None)
        if not self._lost:
            try:
                await outcome(self._release())
            except ClientError as failure:
                # A failed revoke is usually harmless, because the lease ends by itself. An overdue lease counts as lost
                # though, unless the body was cancelled from outside, which must not turn into LeaseLost.
                if is_overdue and not isinstance(error, asyncio.CancelledError):
                    self._lost = f"was not renewed in time: {failure}"
            # With `await self._renewer`, we could not tell the renewer's cancellation from one of this task.
            await asyncio.wait([self._renewer])
            if not self._lost:
                return
        # If `_lose` has cancelled the body, we take that back, as `asyncio.timeout` does, and raise LeaseLost instead.
        body = self._body if isinstance(error, asyncio.CancelledError) else None
        if body is not None and body.uncancel() > self._cancelled_before:
            return  # The body was cancelled from outside as well, so its CancelledError has to go on.
        lost = LeaseLost(f"lease {self.id} {self._lost}")
        # What the body has written until the loss remains. `vars` overrides the class variable for this one error.
        vars(lost)["certainly_not_applied"] = False
        raise lost from error

    def _release(self) -> asyncio.Task[None]:
        """Have the client revoke the lease, whatever becomes of the calling task."""
        return cleanup_of(self._kv._machine).start(self._revoke(self.id))

    async def _revoke(self, lease: int) -> None:
        try:
            await self._kv.revoke(lease)
        except ClientError as error:
            if is_transient(error):
                # We keep trying in the background. A lease does not age in an outage, so it would otherwise last for
                # its whole `ttl_s` afterwards.
                cleanup_of(self._kv._machine).start(self._kv.revoke(lease, timeout_s=self._ttl_s))
            raise

    async def _renew_until_lost(self) -> None:
        granted_at = self._expires_at - self._ttl_s
        renew_at = granted_at + self._ttl_s / RENEWALS
        while True:
            began = self._clock()
            if began < renew_at:
                await asyncio.sleep(min(renew_at - began, LOOK_S))
                continue
            try:
                # The renewal may take the time that is left. An overdue lease, as after a pause, still gets one try.
                await self._renew(max(RETRY_S, min(self._expires_at - began, self._ttl_s)))
            except NotFound:
                self._lose("has ended")
                return
            except (TurnedAway, ClusterReplaced) as error:
                # The servers refuse our key, or the cluster was replaced, so no retry can help. We give up now, and not
                # when the time is over, so that the body can still clean up before others get its lock.
                self._lose(f"can no longer be renewed: {error}")
                return
            except (ClientError, TimeoutError) as error:
                if self._clock() >= self._expires_at:
                    self._lose(f"could not be renewed in time: {error}")
                    return
                renew_at = self._clock() + RETRY_S
            else:
                self._expires_at = began + self._ttl_s
                renew_at = began + self._ttl_s / RENEWALS

    async def _renew(self, timeout_s: float) -> None:
        """Renew the lease once. Raises TimeoutError if `timeout_s` has passed while the machine slept.

        The call's own timeout does not count that time, so we also look at our clock while we wait.
        """
        until = self._clock() + timeout_s
        renewal = asyncio.ensure_future(self._kv.renew(self.id, timeout_s=timeout_s))
        try:
            while True:
                done, _ = await asyncio.wait([renewal], timeout=LOOK_S)
                if done:
                    break
                if self._clock() >= until + LOOK_S:
                    raise TimeoutError("the machine was suspended")
            await renewal
        finally:
            if not renewal.cancel():
                # The renewal is done. We fetch its exception, because asyncio warns about one that nobody has seen.
                renewal.exception()

    def _lose(self, why: str) -> None:
        if self._lost:
            return  # A lock's watch and a renewal can both find the loss. A second cancel would disturb the clean-up.
        self._lost = why
        if self._body is not None:
            self._body.cancel()
