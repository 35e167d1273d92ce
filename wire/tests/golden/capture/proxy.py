"""A transparent TCP proxy that records the request and response frames of Kafka clients.

The broker must advertise LISTEN_PORT, so that clients keep connecting through the proxy. Each frame is appended
to OUT_FILE as one line, and each response directly follows its request:

    CLIENT_ID API_KEY VERSION request|response HEX

A response is matched to the oldest pending request on its connection with the same correlation ID. An exchange
is omitted if either frame exceeds 64 KiB.

Usage: proxy.py LISTEN_PORT BROKER_PORT OUT_FILE
"""

import asyncio
import struct
import sys

FRAME_BYTES_MAX = 64 * 1024


async def forward_frames(reader, writer, on_frame):
    """Copies frames from `reader` to `writer`, and passes each one to `on_frame`."""
    try:
        while True:
            length_prefix = await reader.readexactly(4)
            frame = await reader.readexactly(struct.unpack(">i", length_prefix)[0])
            on_frame(frame)
            writer.write(length_prefix + frame)
            await writer.drain()
    except (asyncio.IncompleteReadError, ConnectionError):
        pass
    finally:
        writer.close()


def client_id(frame):
    """Returns the client ID of a request. Header v1 and v2 encode it in the same way."""
    size = struct.unpack(">h", frame[8:10])[0]
    return frame[10 : 10 + max(size, 0)].decode(errors="replace").replace(" ", "_") or "-"


async def main(listen_port, broker_port, out):
    async def serve(reader, writer):
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", broker_port)
        pending = {}

        def on_request(frame):
            key, version, correlation_id = struct.unpack(">hhi", frame[:8])
            pending.setdefault(correlation_id, []).append((key, version, frame))

        def on_response(frame):
            correlation_id = struct.unpack(">i", frame[:4])[0]
            key, version, request = pending[correlation_id].pop(0)
            if max(len(request), len(frame)) <= FRAME_BYTES_MAX:
                client = client_id(request)
                out.write(
                    f"{client} {key} {version} request {request.hex()}\n{client} {key} {version} response {frame.hex()}\n"
                )
                out.flush()

        await asyncio.gather(
            forward_frames(reader, upstream_writer, on_request), forward_frames(upstream_reader, writer, on_response)
        )

    server = await asyncio.start_server(serve, "127.0.0.1", listen_port)
    async with server:
        await server.serve_forever()


if __name__ == "__main__":
    with open(sys.argv[3], "a") as file:
        try:
            asyncio.run(main(int(sys.argv[1]), int(sys.argv[2]), file))
        except KeyboardInterrupt:
            pass
