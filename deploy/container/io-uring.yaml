# Runs the development broker on io_uring, which the default seccomp profile blocks:
#   docker compose -f compose.yaml -f io-uring.yaml up --wait
services:
  corelane:
    security_opt: ["seccomp=seccomp.json"]
    environment:
      # Fail instead of falling back to epoll if the host disables io_uring.
      CORELANE_IO_BACKEND: io_uring
