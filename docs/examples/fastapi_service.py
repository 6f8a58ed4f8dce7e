"""A FastAPI service that sells each seat once, however many workers run it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse

import holdfast
from holdfast.fencing import files

SEATS = Path("seats")
SEATS.mkdir(exist_ok=True)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, holdfast.Client]]:
    # Each worker has one client. With lazy=True, the worker starts even while Holdfast is down.
    async with holdfast.connect(lazy=True) as client:
        yield {"holdfast": client}


app = FastAPI(lifespan=lifespan)


@app.exception_handler(holdfast.HoldfastError)
async def try_again(request: Request, error: holdfast.HoldfastError) -> JSONResponse:
    return JSONResponse({"detail": type(error).__name__}, status_code=503, headers={"Retry-After": "1"})


@app.put("/seats/{seat}")
async def book(seat: int, customer: str, request: Request) -> dict[str, int | str]:
    client: holdfast.Client = request.state.holdfast
    booking = SEATS / str(seat)
    async with client.lock(f"seats/{seat}", wait=5, max_duration=60) as lock:
        async with files.guard(booking, lock.token):  # Earlier holders can no longer write.
            if booking.exists() and booking.read_text() != customer:
                raise HTTPException(409, "the seat is taken")
        await asyncio.sleep(0.1)  # This stands for slow work, such as a call to another service.
        await asyncio.to_thread(files.write, booking, customer, lock.token)
    return {"seat": seat, "customer": customer}
