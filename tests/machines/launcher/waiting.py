"""Waiting for conditions, and for several guests at once."""

import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from .errors import Timeout

Item = TypeVar("Item")
Value = TypeVar("Value")


def wait_until(description: str, condition: Callable[[], Value], timeout: float = 60, interval: float = 0.2) -> Value:
    """Returns the first true value of `condition`."""
    deadline = time.monotonic() + timeout
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise Timeout(f"waited {timeout:g} s until {description}")
        time.sleep(interval)
    return value


def concurrently(function: Callable[[Item], Value], items: Iterable[Item]) -> list[Value]:
    # No `with`: after an interrupt, the threads end only once the guests are powered off.
    pool = ThreadPoolExecutor(32)
    try:
        return list(pool.map(function, items))
    finally:
        pool.shutdown(wait=False)
