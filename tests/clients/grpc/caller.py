"""Makes calls with grpcio, as tests/it/grpc_libraries.rs describes: caller.py HOST:PORT"""

import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import grpc

channel = grpc.insecure_channel(sys.argv[1], options=[("grpc.enable_http_proxy", 0)])


def call(path: str, kind: str, ending: str, message: bytes, microseconds: str) -> str:
    patience = int(microseconds) / 1e6
    timeout = patience if ending == "deadline" else None
    ended = threading.Event()

    def stay_open() -> Iterator[bytes]:
        yield message
        ended.wait()

    if kind == "unary":
        running = channel.unary_unary(path).future(message, timeout=timeout)
    else:
        running = channel.stream_stream(path)(stay_open(), timeout=timeout)
    if ending == "cancel":
        threading.Timer(patience, running.cancel).start()
    received = 0
    try:
        for answer in [running.result()] if kind == "unary" else running:
            received += len(answer)
    except (grpc.RpcError, grpc.FutureCancelledError):
        pass  # The code tells.
    ended.set()
    return f"{running.code().value[0]}:{received}"


for line in sys.stdin:
    path, kind, ending, *times = line.split()
    one = partial(call, path, kind, ending, Path("message").read_bytes())
    with ThreadPoolExecutor(len(times)) as threads:
        print(*threads.map(one, times), flush=True)
