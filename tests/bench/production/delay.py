"""Delays the packets in a queue of netfilter. Unlike `tc`, that needs no netem in the kernel.

Usage: delay.py QUEUE MILLISECONDS
"""

from __future__ import annotations

import socket
import struct
import sys
import time
from collections import deque
from select import select

# From linux/netlink.h, linux/netfilter/nfnetlink_queue.h and asm/socket.h.
NETLINK_NETFILTER, SUBSYSTEM_QUEUE, REQUEST, SO_RCVBUFFORCE = 12, 3, 1, 33
MESSAGE_PACKET, MESSAGE_CONFIG, MESSAGE_VERDICT_BATCH = 0, 2, 3
CONFIG_COMMAND, CONFIG_PARAMETERS, CONFIG_LENGTH, CONFIG_MASK, CONFIG_FLAGS = 1, 2, 3, 4, 5
COMMAND_BIND, COPY_META, FLAG_GSO, VERDICT_HEADER, ACCEPT = 1, 1, 4, 2, 1
#: Where a packet's message has its ID: after the headers of netlink, netfilter and the attribute.
PACKET_ID = slice(24, 28)


class Queue:
    """One queue of netfilter. It keeps each packet until that is accepted."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
        self.socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 24)
        self.socket.bind((0, 0))
        self.send(MESSAGE_CONFIG, {CONFIG_COMMAND: struct.pack("!BBH", COMMAND_BIND, 0, 0)})
        whole_packets = struct.pack("!I", FLAG_GSO)
        settings = {
            CONFIG_PARAMETERS: struct.pack("!IB", 0, COPY_META),
            CONFIG_LENGTH: struct.pack("!I", 1 << 16),
            CONFIG_MASK: whole_packets,
            CONFIG_FLAGS: whole_packets,
        }
        self.send(MESSAGE_CONFIG, settings)

    def send(self, kind: int, attributes: dict[int, bytes]) -> None:
        body = struct.pack("!BBH", socket.AF_UNSPEC, 0, self.number)
        for key, value in attributes.items():
            body += struct.pack("=HH", 4 + len(value), key) + value
            body += bytes(-len(body) % 4)
        header = struct.pack("=IHHII", 16 + len(body), SUBSYSTEM_QUEUE << 8 | kind, REQUEST, 0, 0)
        self.socket.send(header + body)

    def receive(self, limit_s: float | None) -> bytes | None:
        """Returns the ID of the next packet, if one comes within the limit."""
        if not select([self.socket], [], [], limit_s)[0]:
            return None
        message = self.socket.recv(1 << 12)
        kind = struct.unpack_from("=H", message, 4)[0]
        return message[PACKET_ID] if kind == SUBSYSTEM_QUEUE << 8 | MESSAGE_PACKET else None

    def accept_up_to(self, packet: bytes) -> None:
        self.send(MESSAGE_VERDICT_BATCH, {VERDICT_HEADER: struct.pack("!I", ACCEPT) + packet})


def delay(queue: Queue, seconds: float) -> None:
    """Lets each packet pass that much later, in their order. Never returns."""
    waiting: deque[tuple[float, bytes]] = deque()
    while True:
        packet = queue.receive(max(0.0, waiting[0][0] - time.monotonic()) if waiting else None)
        now = time.monotonic()
        if packet:
            waiting.append((now + seconds, packet))
        due = None
        while waiting and waiting[0][0] <= now:
            due = waiting.popleft()[1]
        if due:
            queue.accept_up_to(due)


if __name__ == "__main__":
    delay(Queue(int(sys.argv[1])), float(sys.argv[2]) / 1000)
