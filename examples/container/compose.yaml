# flip on two Docker hosts and a voter. The file is the same on all three; see README.md.

x-flip: &flip
  image: flip
  # The addresses belong on the host's interface, and the servers cannot talk through a port mapping.
  network_mode: host
  cap_drop: [ALL]

x-daemon: &daemon
  <<: *flip
  restart: unless-stopped
  # A daemon that stops hands its addresses over first.
  stop_grace_period: 30s
  volumes:
    - /etc/flip:/etc/flip:ro
    - state:/var/lib/flip

services:
  # Writes the config and the key into the host's /etc/flip.
  init:
    <<: *flip
    profiles: [init]
    entrypoint: [/usr/bin/flip, init]
    # For the ping of a witness.
    cap_add: [NET_RAW]
    volumes:
      - /etc/flip:/etc/flip

  # On a host that may hold addresses.
  holder:
    <<: *daemon
    profiles: [holder]
    cap_add: [NET_ADMIN, NET_RAW]

  # On the host that only votes.
  voter:
    <<: *daemon
    profiles: [voter]

volumes:
  state:
