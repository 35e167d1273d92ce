"""Waits for conditions."""

import asyncio
import time

from .environment import TIMEOUT


class TimedOut(AssertionError, RuntimeError):
    """A condition was not met in time. A test reports this as a failure, and a benchmark as an error."""


def eventually(condition, what="the condition", timeout=TIMEOUT, interval=0.05, tolerate=(), pause=time.sleep):
    """Polls `condition` until its result is true, and returns that result. Times are in seconds.

    `what` describes the condition for the error. It can be a function, to report the state at the timeout.
    Exceptions of the types in `tolerate` count as false. `pause(interval)` runs between two attempts; a client
    without a thread of its own can process its events there.
    """
    deadline, last_error = time.monotonic() + timeout, None
    while True:
        try:
            if result := condition():
                return result
        except tolerate as error:
            last_error = error
        if time.monotonic() > deadline:
            reason = f"{what() if callable(what) else what}{f': {last_error}' if last_error else ''}"
            raise TimedOut(f"timed out after {timeout} s waiting for: {reason}") from last_error
        pause(interval)


async def eventually_async(condition, *args):
    """Like `eventually`, for a condition that is a coroutine function."""
    loop = asyncio.get_running_loop()
    return await asyncio.to_thread(
        eventually, lambda: asyncio.run_coroutine_threadsafe(condition(), loop).result(), *args
    )
