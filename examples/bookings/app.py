"""The routes of the booking service.  Every worker on every host runs this same program."""

import asyncio
import pathlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Annotated

from fastapi import Body, FastAPI, Path, Request, WebSocket, WebSocketDisconnect
from fastapi.responses import FileResponse, JSONResponse, Response

from quorate import ClientError, consume, hosted

from .desk import Booking, Desk, SeatTakenError
from .mail import send_mail

DOTTED_WORDS = r"[A-Za-z0-9_+'-]+(\.[A-Za-z0-9_+'-]+)*"

Show = Annotated[int, Path(ge=1, le=9999)]
Seat = Annotated[str, Path(pattern=r"^[A-J]([1-9]|10)$")]
Email = Annotated[str, Body(embed=True, max_length=254, pattern=rf"^{DOTTED_WORDS}@{DOTTED_WORDS}$")]

server = hosted()
desk: Desk


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Share this host's server with its other workers.  All workers of the cluster share the outbox."""
    global desk  # noqa: PLW0603
    async with server as client:
        desk = Desk.on(client)
        async with consume(desk.outbox, partial(send_mail, desk), concurrency=4):
            yield


app = FastAPI(title="Bookings", lifespan=lifespan)


@app.get("/")
async def page() -> FileResponse:
    """The seating plan."""
    return FileResponse(pathlib.Path(__file__).with_name("page.html"))


@app.put("/shows/{show}/seats/{seat}")
async def book(show: Show, seat: Seat, email: Email) -> Booking:
    """Book a seat.  After a 503 or no answer, send the same request again, to any host."""
    return await desk.book.aio(show, seat, email)


@app.get("/totals")
async def totals() -> dict[str, int]:
    """The figures of all shows."""
    return await desk.totals.aio()


@app.get("/ready")
async def ready() -> Response:
    """For load balancers and deployments: 200 if this host's server has caught up with a working cluster."""
    return Response(status_code=200 if server.is_ready() else 503)


@app.websocket("/shows/{show}/taken")
async def follow(socket: WebSocket, show: Show) -> None:
    """Send the booked seats now and after each change, until the browser leaves."""

    async def send_changes() -> None:
        with suppress(WebSocketDisconnect):
            async for seats in desk.taken.watch(show):
                await socket.send_json(seats)

    await socket.accept()
    async with asyncio.TaskGroup() as tasks:
        sending = tasks.create_task(send_changes())
        await socket.receive()
        sending.cancel()


@app.exception_handler(SeatTakenError)
async def seat_taken(_: Request, error: SeatTakenError) -> JSONResponse:
    """The exception of a command arrives as itself."""
    return JSONResponse({"detail": str(error)}, 409)


@app.exception_handler(ClientError)
async def unavailable(_: Request, error: ClientError) -> JSONResponse:
    """The cluster did not answer.  The error's text names servers, so guests get only its kind."""
    return JSONResponse({"detail": type(error).__name__}, 503, {"Retry-After": "1"})
