"""Protocol buffers, gRPC and HTTP by hand: a general client would need more CPU than the node that it measures."""

import asyncio
import json
import re
import struct
import time


def varint(n):
    out = bytearray()
    while n > 127:
        out.append(n & 127 | 128)
        n >>= 7
    return bytes(out + bytes([n]))


def field(number, value):
    if isinstance(value, float):
        return varint(number << 3 | 5) + struct.pack("<f", value)
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    value = value.encode() if isinstance(value, str) else value
    return varint(number << 3 | 2) + varint(len(value)) + value


def first_number(message):
    n = 0
    for at, byte in enumerate(message[1:]):
        n |= (byte & 127) << 7 * at
        if byte < 128:
            break
    return n


def frame(kind, flags, stream, payload=b""):
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


class Grpc(asyncio.Protocol):
    """One HTTP/2 connection. A call returns the bytes of its answers, or None if it has none."""

    @staticmethod
    async def open(port):
        return (await asyncio.get_running_loop().create_connection(Grpc, "127.0.0.1", port))[1]

    def connection_made(self, transport):
        self.transport, self.received, self.next_stream = transport, b"", 1
        self.window, self.stream_window, self.calls, self.unsent = 65535, 65535, {}, []
        transport.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, struct.pack(">HI", 4, 1 << 30)) + frame(8, 0, 0, struct.pack(">I", 1 << 30)))

    def connection_lost(self, _):
        for stream in list(self.calls):
            self.finish(stream)

    def call(self, path, *messages, headers=()):
        future = asyncio.get_running_loop().create_future()
        if self.transport.is_closing():
            future.set_result(None)
            return future
        stream, self.next_stream = self.next_stream, self.next_stream + 2
        body = memoryview(b"".join(struct.pack(">BI", 0, len(m)) + m for m in messages))
        self.calls[stream] = {"future": future, "body": body, "sent": 0, "answer": b""}
        self.unsent.append(stream)
        block = b"\x83\x86\x04%c%s\x01\x01x\x0f\x10\x10application/grpc" % (len(path), path)
        for name, value in headers:
            block += b"\x00%c%s%c%s" % (len(name), name, len(value), value)
        self.send(frame(1, 4, stream, block))
        return future

    def send(self, *out):
        out = list(out)
        for call, stream in [(self.calls[s], s) for s in self.unsent if s in self.calls]:
            while (size := min(len(call["body"]), 16384, self.window, self.stream_window - call["sent"])) > 0:
                out.append(frame(0, size == len(call["body"]), stream, bytes(call["body"][:size])))
                call["body"], call["sent"], self.window = call["body"][size:], call["sent"] + size, self.window - size
        self.unsent = [s for s in self.unsent if s in self.calls and self.calls[s]["body"]]
        if out:
            self.transport.write(b"".join(out))

    def finish(self, stream):
        call = self.calls.pop(stream, None)
        if call and not call["future"].done():
            call["future"].set_result(call["answer"][5:] if call["answer"] else None)

    def data_received(self, data):
        data, at = self.received + data, 0
        while len(data) - at >= 9:
            head, flags, stream = struct.unpack_from(">IBI", data, at)
            kind, end = head & 255, at + 9 + (head >> 8)
            if end > len(data):
                break
            payload, at = data[at + 9:end], end
            if kind == 0 and stream in self.calls:
                self.calls[stream]["answer"] += payload
            if kind == 3 or kind in (0, 1) and flags & 1:
                self.finish(stream)
            elif kind in (4, 6) and not flags & 1:
                if kind == 4:
                    self.stream_window = dict(struct.iter_unpack(">HI", payload)).get(4, self.stream_window)
                self.transport.write(frame(kind, 1, 0, payload if kind == 6 else b""))
            elif kind == 8 and stream == 0:
                self.window += int.from_bytes(payload, "big")
            elif kind == 8 and stream in self.calls:
                self.calls[stream]["sent"] -= int.from_bytes(payload, "big")
        self.received = data[at:]
        if self.unsent:
            self.send()


class Http:
    """One HTTP/1.1 connection."""

    def __init__(self, port):
        self.port, self.writer = port, None

    async def ask(self, path, body=None, headers=""):
        if not self.writer or time.monotonic() - self.used > 4:  # nodes close idle connections
            self.reader, self.writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.used = time.monotonic()
        head = f"{'POST' if body else 'GET'} {path} HTTP/1.1\r\nhost: localhost\r\n{headers}content-length: {len(body or '')}\r\n\r\n"
        self.writer.write(head.encode() + (body or b""))
        head = await self.reader.readuntil(b"\r\n\r\n")
        return int(head[9:12]), await self.reader.readexactly(int(re.search(rb"(?i)content-length: (\d+)", head)[1]))

    async def route(self, body, headers=""):
        return json.loads((await self.ask("/v1/route", body, headers))[1].split(b',"token_ids"')[0].rstrip(b"}") + b"}")
