"""Request-reply."""

import os

from testkit import remoting
from testkit.cases import corelane_only
from testkit.remoting import NO_PERMISSION, PUSH_REPLY, REPLY_TOPIC, SYSTEM_ERROR

from rocketmq_harness import RocketMqTest


@corelane_only
class Replies(RocketMqTest):
    """Unlike Corelane, RocketMQ waits until the requester confirms a reply, which these clients never do."""

    def request(self, requester, topic):
        """Sends the first message of a topic as a request, and returns the address that its responder sees."""
        requester.send(topic, properties={"REPLY_TO_CLIENT": requester.id}).ok()
        return self.client().pull(self.group, topic, 0).messages[0].properties["REPLY_TO_CLIENT"]

    def test_reply_reaches_a_requester_before_and_after_its_first_heartbeat(self):
        requester, responder, topic = self.client(), self.client(), self.create_topic()
        responder.heartbeat(producers=[self.group]).ok()
        address = self.request(requester, topic)
        # The responder forwards the request, which must not make it a requester.
        responder.send(topic, properties={"REPLY_TO_CLIENT": address}).ok()
        responder.route(REPLY_TOPIC).ok()
        responder.reply(address, "small", {"CORRELATION_ID": "1"}, flag=7).ok()
        pushed = requester.pushed(PUSH_REPLY)
        self.assertEqual((pushed.body, pushed["flag"], responder.received), (b"small", 7, []))
        self.assertEqual(remoting.decode_properties(pushed.fields["properties"])["CORRELATION_ID"], "1")

        reconnected, body = self.client(), os.urandom(1 << 20)
        reconnected.id = requester.id
        reconnected.heartbeat(producers=[self.group]).ok()
        requester.close()
        responder.reply(address, body, code=remoting.SEND_REPLY).ok()
        self.assertEqual(reconnected.pushed(PUSH_REPLY).body, body)

        reconnected.close()
        self.eventually(lambda: responder.reply(address).code == SYSTEM_ERROR)
        self.assert_code(responder.reply(address), SYSTEM_ERROR, f"channel of <{address}> not found")
        self.assert_code(responder.reply(None), SYSTEM_ERROR, "REPLY_TO_CLIENT")

    def test_reply_needs_write_and_reaches_no_other_user(self):
        if not self.broker.secure:
            self.skipTest("needs SECURE=1")
        requester, responder = self.client(), self.client(user=(user := self.new_user()))
        address = self.request(requester, self.create_topic())
        impostors = [responder, self.client(user=user)]
        for impostor, claimed in zip(impostors, [requester.id, address]):
            impostor.id = claimed
            impostor.heartbeat(producers=[self.group]).ok()
        responder.route(REPLY_TOPIC).ok()
        self.assert_code(responder.reply(address, "denied"), NO_PERMISSION, REPLY_TOPIC)
        self.broker.cli("user", "grant", user, "write", "--topic", REPLY_TOPIC)
        self.eventually(lambda: responder.reply(address, "allowed").code == remoting.SUCCESS)
        self.assertEqual(requester.pushed(PUSH_REPLY).body, b"allowed")
        for impostor in impostors:
            impostor.route(REPLY_TOPIC).ok()
            self.assertEqual(impostor.received, [])
