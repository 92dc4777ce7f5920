"""The routes. A reverse proxy asks for a charge before it passes a request on, and customers look at their usage."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, date, datetime, timedelta
from typing import Annotated

from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse

from quorate import ClientError, hosted

from .accounts import Account, Event, Outcome
from .billing import invoicing
from .directory import Directory, id_of

CENTS = {"search": 1, "translate": 5}
STATUS = {Outcome.CHARGED: 200, Outcome.UNKNOWN_KEY: 401, Outcome.NO_BUDGET: 402, Outcome.TOO_MANY: 429}

Text = Annotated[str, Header(min_length=1, max_length=200)]

directory: Directory


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Share this host's server with its other workers."""
    global directory  # noqa: PLW0603
    async with hosted() as client, invoicing(client):
        directory = Directory.on(client)
        yield


app = FastAPI(title="Gateway", lifespan=lifespan)


@app.post("/charges/{route}")
async def charge(route: str, x_api_key: Text, x_request_id: Text) -> JSONResponse:
    """Charge a request. After a 503 or no answer, the proxy asks again with the same id.

    The proxy has to choose that id itself, because a customer who could repeat an id would not pay again.
    """
    if route not in CENTS:
        raise HTTPException(404, f"There is no route {route}.")
    event = Event(datetime.now(UTC), route, CENTS[route])
    outcome = await directory.charge.aio(id_of(x_api_key), x_request_id, event)
    return JSONResponse({"detail": outcome}, STATUS[outcome])


async def own_account(x_api_key: Text) -> Account:
    """The account of the customer who is asking."""
    customer = await directory.customer_of.aio(id_of(x_api_key))
    if customer is None:
        raise HTTPException(401, Outcome.UNKNOWN_KEY)
    return Account.on(directory, customer)


OwnAccount = Annotated[Account, Depends(own_account)]


@app.get("/budget")
async def budget(account: OwnAccount) -> int:
    """The cents that are left."""
    return await account.budget.aio()


@app.get("/usage")
async def usage(account: OwnAccount) -> list[tuple[datetime, str, int]]:
    """The cents for each hour and route of the last day."""
    return await account.usage.aio(datetime.now(UTC) - timedelta(days=1))


@app.get("/invoices")
async def invoices(account: OwnAccount) -> dict[date, dict[str, int]]:
    """The cents for each month and route."""
    return await account.all_invoices.aio()


@app.exception_handler(ClientError)
async def unavailable(_: Request, error: ClientError) -> JSONResponse:
    """The cluster did not answer. The error's text names servers, so customers get only its kind."""
    return JSONResponse({"detail": type(error).__name__}, 503, {"Retry-After": "1"})
