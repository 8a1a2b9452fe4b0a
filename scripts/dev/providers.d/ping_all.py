"""ping_all.py SECONDS: pings the addresses on its standard input, each every 50 ms.

Prints "ready" once all have answered. After so many seconds more, it prints the longest time in ms for which
any of them did not answer.
"""

import select
import socket
import sys
import time

INTERVAL = 0.05
# An echo request without data, with its checksum.
ECHO_REQUEST = bytes([8, 0, 0xF7, 0xFF, 0, 0, 0, 0])
ECHO_REPLY = 0


def main() -> None:
    addresses = sys.stdin.read().split()
    icmp = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    icmp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
    icmp.setblocking(False)

    answered_at: dict[str, float] = {}
    longest = 0.0
    end = time.monotonic() + 20
    is_ready = False
    while time.monotonic() < end:
        for address in addresses:
            try:
                icmp.sendto(ECHO_REQUEST, (address, 0))
            except OSError:
                # The queue of an unresolved neighbour is full. That counts as no answer.
                pass

        next_round = time.monotonic() + INTERVAL
        while (now := time.monotonic()) < next_round and select.select([icmp], [], [], next_round - now)[0]:
            packet, (address, _) = icmp.recvfrom(128)
            if packet[20] == ECHO_REPLY:
                longest = max(longest, time.monotonic() - answered_at.get(address, now))
                answered_at[address] = time.monotonic()

        if not is_ready and len(answered_at) == len(addresses):
            is_ready, longest, end = True, 0.0, time.monotonic() + float(sys.argv[1])
            print("ready", flush=True)

    print(round(1000 * max(longest, *(time.monotonic() - answered_at.get(address, 0) for address in addresses))))


main()
