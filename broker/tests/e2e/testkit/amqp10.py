"""A blocking AMQP 1.0 client that sends single frames. TRACE=1 prints them.

It reads only while a call waits. It sends whatever a test asks for, and asserts that the broker respects its frame
size, session window and link credit. Keyword arguments called `fields` override those of the performative.
"""

import collections
import io
import itertools
import os
import socket
import ssl
import struct
import time

from .amqp10_types import Composite, Described, Encoded, Message, decode, frame, message
from .certificates import authority
from .environment import TIMEOUT, log, unique

SASL_HEADER, AMQP_HEADER = b"AMQP\3\1\0\0", b"AMQP\0\1\0\0"
ACCEPTED, REJECTED, RELEASED = map(Composite, ("accepted", "rejected", "released"))
FAILED = Composite("modified", delivery_failed=True)
UNDELIVERABLE = Composite("modified", delivery_failed=True, undeliverable_here=True)
NO_LOCAL = {"no-local": Described(0x468C_0000_0003, "NoLocalFilter{}")}
WINDOW, SERIAL = 2**31 - 1, 2**32
TRACE = bool(os.environ.get("TRACE"))


def selector(text):
    """Returns the `filter` of a source with a JMS selector."""
    return {"jms-selector": Described(0x468C_0000_0004, text)}


def source(address=None, **fields):
    return Composite("source", address=address, **fields)


def target(address=None, **fields):
    return Composite("target", address=address, **fields)


def in_transaction(transaction, outcome=None):
    return Composite("transactional_state", txn_id=transaction, outcome=outcome) if transaction else outcome


def distance(start, end):
    """Returns `end - start` in serial arithmetic (RFC 1982)."""
    return (end - start + SERIAL // 2) % SERIAL - SERIAL // 2


class Ended(Exception):
    """The broker ended an endpoint. `kind` is detach, end, close, sasl_outcome, or eof without any `frame`."""

    def __init__(self, last=None):
        super().__init__(last or "eof")
        error = getattr(last, "error", None) or Composite("error")
        self.frame, self.kind = last, last.kind if last else "eof"
        self.condition, self.description, self.info = error.condition, error.description, error.info


class Endpoint:
    """A connection, session or link. `remote` is the broker's open, begin or attach, and `flows` has its flows."""

    def __init__(self, parent):
        self.lineage = [self, *(parent.lineage if parent else ())]
        self.connection, self.remote, self.ended, self.flows = self.lineage[-1], None, None, []

    def ending(self):
        return next((each.ended for each in self.lineage if each.ended), None)

    def wait(self, condition):
        """Reads frames until `condition()` is true, and returns its result. Raises Ended or TimeoutError."""
        deadline = time.monotonic() + self.connection.socket.gettimeout()
        while not (result := condition()):
            if ended := self.ending():
                raise ended
            if time.monotonic() > deadline:
                raise TimeoutError("the expected frame did not arrive")
            self.connection.process()
        return result

    def error(self):
        """Waits until the broker ends this endpoint or its parent, and returns the Ended."""
        return self.wait(self.ending)


class Connection(Endpoint):
    """A socket on which nothing was sent yet. `frames` has the latest performatives that were read."""

    def __init__(self, port, secure=False, certificate=None):
        super().__init__(None)
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if secure:
            context = ssl.create_default_context(cafile=authority())
            if certificate:
                context.load_cert_chain(certificate)
            self.socket = context.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self.input, self.frames, self.heartbeats = bytearray(), collections.deque(maxlen=10_000), 0
        self.sessions, self.by_remote_channel, self.frame_bytes_max = [], {}, SERIAL

    def login(self, user="", password="", mechanism="PLAIN"):
        response = f"\0{user}\0{password}".encode() if mechanism == "PLAIN" else b""
        self.socket.sendall(SASL_HEADER)
        self.expect_header(SASL_HEADER)
        if not (offer := self.read()):
            raise Ended
        self.mechanisms = offer.mechanisms
        self.write("sasl_init", mechanism=mechanism, initial_response=response)
        if not (outcome := self.read()) or outcome.code:
            raise Ended(outcome)
        return self

    def open(self, **fields):
        self.frame_bytes_max = fields.get("max_frame_size") or SERIAL
        self.socket.sendall(AMQP_HEADER)
        self.write("open", **{"container_id": unique("container")} | fields)
        self.expect_header(AMQP_HEADER)
        self.wait(lambda: self.remote)
        return self

    def session(self, **fields):
        return Session(self, **fields)

    def close(self):
        """Closes the connection gracefully, and returns the Ended."""
        self.write("close")
        with self.socket:
            return self.error()

    def abort(self):
        self.socket.close()

    def write(self, kind, channel=0, payload=b"", **fields):
        if TRACE:
            log(f"{self.socket.fileno()}.{channel} -> {Composite(kind, **fields)} {payload[:200] or ''}")
        self.socket.sendall(frame(kind, channel, payload, **fields))

    def fill(self, size):
        try:
            while len(self.input) < size and (data := self.socket.recv(1 << 16)):
                self.input += data
        except (ConnectionResetError, ssl.SSLEOFError):
            pass
        return len(self.input) >= size

    def take(self, size):
        data = bytes(self.input[:size])
        del self.input[:size]
        return data

    def read_header(self):
        self.fill(8)
        return self.take(8)

    def expect_header(self, expected):
        if not (header := self.read_header()):
            raise Ended
        assert header == expected, header

    def read(self):
        """Returns the next performative, with its `channel` and `payload`, or None at the end of the stream."""
        deadline = time.monotonic() + self.socket.gettimeout()
        while self.fill(8) and self.fill(int.from_bytes(self.input[:4], "big")):
            size, words, _, channel = struct.unpack_from(">IBBH", self.input)
            assert 8 <= size <= self.frame_bytes_max, f"a frame has {size} bytes"
            if body := self.take(size)[4 * words :]:
                self.frames.append(received := decode(stream := io.BytesIO(body)))
                received.channel, received.payload = channel, stream.read()
                if TRACE:
                    log(f"{self.socket.fileno()}.{channel} <- {received} {received.payload[:200] or ''}")
                return received
            self.heartbeats += 1
            if time.monotonic() > deadline:
                raise TimeoutError("only heartbeats arrived")
        return None

    def process(self):
        """Reads one performative, and updates its endpoint."""
        if not (received := self.read()) or received.kind == "close":
            self.ended = self.ended or Ended(received)
        elif received.kind == "open":
            self.remote = received
        else:
            if received.kind == "begin":
                self.by_remote_channel[received.channel] = self.sessions[received.remote_channel]
            self.by_remote_channel[received.channel].on_frame(received)

    def poll(self, seconds):
        """Processes frames until none has arrived for `seconds`."""
        previous = self.socket.gettimeout()
        self.socket.settimeout(seconds)
        try:
            while not self.ended:
                self.process()
        except TimeoutError:
            pass
        finally:
            self.socket.settimeout(previous)


class Session(Endpoint):
    """`window` is the remaining incoming window, which only `flow` reopens."""

    def __init__(self, connection, incoming_window=WINDOW, next_outgoing_id=0, **fields):
        super().__init__(connection)
        self.channel, self.window = len(connection.sessions), incoming_window
        self.next_outgoing_id = self.next_delivery_id = self.first_id = next_outgoing_id
        self.handles, self.attaching, self.links = itertools.count(), [], {}
        # The broker's latest disposition for each delivery ID that this client has sent, and that it has received.
        self.outcomes, self.settlements = {}, {}
        connection.sessions.append(self)
        self.write("begin", **self.windows() | fields)
        self.wait(lambda: self.remote)

    def sender(self, address=None, **fields):
        """Attaches to an address or a `target`, or anonymously. Raises Ended if refused, unless `wait=False`."""
        terminus = address if isinstance(address, Composite) else target(address)
        return Sender(self, False, **{"source": source(), "target": terminus, "initial_delivery_count": 0} | fields)

    def receiver(self, address, credit=0, **fields):
        """Like `sender`, for an address, a `source`, or None for a null source."""
        terminus = source(address) if isinstance(address, str) else address
        link = Receiver(self, True, **{"source": terminus, "target": target(), "snd_settle_mode": 0} | fields)
        return link.flow(credit) if credit else link

    def coordinator(self, **fields):
        terminus = Composite("coordinator", capabilities=["amqp:local-transactions"])
        outcomes = source(outcomes=["amqp:accepted:list", "amqp:rejected:list"])
        return Coordinator(self, False, **{"source": outcomes, "target": terminus, "initial_delivery_count": 0} | fields)

    def flow(self, window=None, **fields):
        self.window = self.window if window is None else window
        self.write("flow", **self.windows() | {"next_incoming_id": self.next_incoming_id} | fields)

    def settle(self, first, last=None, state=ACCEPTED, transaction=None, settled=True):
        state = in_transaction(transaction, state)
        self.write("disposition", role=True, first=first, last=last, state=state, settled=settled)

    def end(self, **fields):
        self.write("end", **fields)
        return self.error()

    def write(self, kind, payload=b"", **fields):
        self.connection.write(kind, self.channel, payload, **fields)

    def windows(self):
        return {"incoming_window": self.window, "next_outgoing_id": self.next_outgoing_id, "outgoing_window": WINDOW}

    def on_frame(self, received):
        match received.kind:
            case "begin":
                self.remote, self.next_incoming_id = received, received.next_outgoing_id
                self.outgoing_limit = self.first_id + min(received.incoming_window, WINDOW)
            case "end":
                self.ended = Ended(received)
            case "attach":
                link = next(it for it in self.attaching if (it.name, it.role) == (received.name, not received.role))
                self.attaching.remove(link)
                link.remote, self.links[received.handle] = received, link
                if link.role:
                    link.delivery_count = received.initial_delivery_count or 0
            case "detach":
                self.links.pop(received.handle).ended = Ended(received)
            case "flow":
                self.outgoing_limit = received.next_incoming_id + min(received.incoming_window, WINDOW)
                self.flows.append(received)
                if received.handle is not None:
                    self.links[received.handle].flows.append(received)
                    self.links[received.handle].on_flow(received)
            case "transfer":
                assert self.window > 0, "a transfer exceeds the session window"
                self.window, self.next_incoming_id = self.window - 1, (self.next_incoming_id + 1) % SERIAL
                self.links[received.handle].on_transfer(received)
            case "disposition":
                count = 1 if received.last is None else distance(received.first, received.last) + 1
                ids = ((received.first + index) % SERIAL for index in range(count))
                (self.outcomes if received.role else self.settlements).update(dict.fromkeys(ids, received))


class Link(Endpoint):
    def __init__(self, session, role, wait=True, **fields):
        super().__init__(session)
        fields = {"name": unique("link"), "handle": next(session.handles), "role": role} | fields
        self.session, self.role, self.name, self.handle = session, role, fields["name"], fields["handle"]
        self.credit, self.delivery_count = 0, fields.get("initial_delivery_count")
        self.deliveries, self.partial = collections.deque(), []
        session.attaching.append(self)
        session.write("attach", **fields)
        if wait and getattr(self.wait(lambda: self.remote), "source" if role else "target") is None:
            if self.error().kind == "detach":
                self.detach()
            raise self.error()

    def flow(self, credit=None, **fields):
        """Sends the link's state, optionally with a new absolute `credit`."""
        self.credit = self.credit if credit is None else credit
        state = {"handle": self.handle, "delivery_count": self.delivery_count, "link_credit": max(self.credit, 0)}
        self.session.flow(**state | fields)
        return self

    def echo(self, credit=None):
        """Asks for the broker's state of the link, and returns its next flow."""
        seen = len(self.flows)
        self.flow(credit, echo=True)
        return self.wait(lambda: self.flows[seen:])[0]

    def detach(self, closed=True, **fields):
        """Returns the Ended with the broker's response."""
        self.session.write("detach", handle=self.handle, closed=closed, **fields)
        return self.error()


class Sender(Link):
    def transfer(self, payload=b"", is_first=True, **fields):
        """Writes one frame, regardless of credit and window. Returns the delivery's ID if `is_first`."""
        session = self.session
        if is_first:
            number = session.next_delivery_id
            fields = {"delivery_id": number, "delivery_tag": b"%d" % number, "message_format": 0} | fields
            session.next_delivery_id, self.delivery_count = (number + 1) % SERIAL, (self.delivery_count + 1) % SERIAL
            self.credit -= 1
        session.next_outgoing_id = (session.next_outgoing_id + 1) % SERIAL
        session.write("transfer", bytes(payload), **{"handle": self.handle} | fields)
        return fields.get("delivery_id")

    def start(self, body=b"", settled=False, transaction=None, **sections):
        """Waits for credit, sends an Encoded message or else `message(body, **sections)`, and returns its ID."""
        payload, session = body if type(body) is Encoded else message(body, **sections), self.session
        step = min(self.connection.remote.max_frame_size or SERIAL, self.connection.frame_bytes_max) - 128
        self.wait(lambda: self.credit > 0 and not self.ending())
        number, fields = session.next_delivery_id, {"settled": settled, "state": in_transaction(transaction)}
        for start in range(0, len(payload) or 1, step):
            self.wait(lambda: distance(session.next_outgoing_id, session.outgoing_limit) > 0)
            self.transfer(payload[start : start + step], start == 0, more=start + step < len(payload), **fields)
        return number

    def outcome(self, number):
        """Waits for the state of a delivery, and forgets it."""
        return self.wait(lambda: self.session.outcomes.pop(number, None)).state

    def attempt(self, body=b"", **options):
        """Sends one message like `start`, and returns its state."""
        return self.outcome(self.start(body, **options))

    def send(self, *bodies, **options):
        """Sends messages like `start`, and asserts that all are accepted."""
        for state in map(self.outcome, [self.start(body, **options) for body in bodies]):
            assert state == in_transaction(options.get("transaction"), ACCEPTED), state
        return self

    def on_flow(self, flow):
        in_flight = 0 if flow.delivery_count is None else distance(flow.delivery_count, self.delivery_count)
        self.credit = flow.link_credit - in_flight


class Coordinator(Sender):
    def declare(self):
        """Returns the ID of a new transaction."""
        assert (state := self.attempt(Composite("declare"))).kind == "declared", state
        return state.txn_id

    def discharge(self, transaction, fail=False):
        """Commits or rolls back, and returns the outcome."""
        return self.attempt(Composite("discharge", txn_id=transaction, fail=fail))


class Receiver(Link):
    """`deliveries` has the messages that were read and that `receive` has not returned yet."""

    # The transfers that may still arrive. Lowering the credit affects this once the broker's flow confirms it.
    allowed = 0

    def flow(self, credit=None, **fields):
        self.allowed = max(self.allowed, credit or 0, fields.get("link_credit") or 0)
        return super().flow(credit, **fields)

    def receive(self):
        """Returns the next Delivery. Grants one credit if there is none."""
        if not (self.deliveries or self.partial or self.credit > 0 or self.ending()):
            self.flow(1)
        return self.wait(lambda: self.deliveries).popleft()

    def bodies(self, count):
        """Receives and accepts messages, and returns their bodies."""
        if (missing := count - len(self.deliveries) - bool(self.partial)) > max(self.credit, 0):
            self.flow(missing)
        return [self.receive().settle().body for _ in range(count)]

    def drain(self, credit=1000):
        """Waits until the broker has used or returned `credit`. Returns all `deliveries`, without settling them."""
        self.flow(credit, drain=True)
        self.wait(lambda: self.credit <= 0 and not self.partial)
        return [self.deliveries.popleft() for _ in range(len(self.deliveries))]

    def on_flow(self, flow):
        self.advance(distance(self.delivery_count, flow.delivery_count))
        if flow.link_credit == max(self.credit, 0):
            self.allowed = flow.link_credit

    def on_transfer(self, transfer):
        if not self.partial:
            assert self.allowed > 0, "a transfer exceeds the link credit"
            self.advance(1)
        self.partial.append(transfer)
        if transfer.aborted or not transfer.more:
            transfers, self.partial = self.partial, []
            if not transfer.aborted:
                self.deliveries.append(Delivery(self.session, transfers))

    def advance(self, count):
        self.credit, self.allowed = self.credit - count, self.allowed - count
        self.delivery_count = (self.delivery_count + count) % SERIAL


class Management:
    """A pair of links to RabbitMQ's management node."""

    def __init__(self, session, credit=100):
        fields = {"name": unique("pair"), "snd_settle_mode": 1, "properties": {"paired": True}}
        self.requests = session.sender("/management", source=source("/management"), **fields)
        self.responses = session.receiver("/management", credit, target=target("/management"), **fields)

    def start(self, method, path, body=None):
        """Sends a request, and returns its ID."""
        self.requests.start(body, settled=True, message_id=(sent := unique()), subject=method, to=path, reply_to="$me")
        return sent

    def call(self, method, path, body=None):
        """Returns the status and the body of the response."""
        sent, response = self.start(method, path, body), self.responses.receive()
        assert response.properties.correlation_id == sent, response
        return int(response.properties.subject), response.body


class Delivery(Message):
    """A received Message with its `transfers`. `count` is the header's delivery count."""

    def __init__(self, session, transfers):
        super().__init__(b"".join(transfer.payload for transfer in transfers))
        self.session, self.transfers, self.id = session, transfers, transfers[0].delivery_id
        self.is_settled, self.count = bool(transfers[0].settled), self.header.delivery_count or 0

    def settle(self, state=ACCEPTED, **options):
        """Sends a disposition, unless the delivery arrived settled. See Session.settle for the options."""
        if not self.is_settled:
            self.session.settle(self.id, state=state, **options)
        return self

    def settlement(self):
        """Waits for the broker's disposition, after `settle(settled=False)`."""
        return self.session.wait(lambda: self.session.settlements.get(self.id))
