"""stomp.js and MQTT.js in Chromium."""

import functools
import http.server
import os
import shutil
import threading

from testkit.cases import corelane_only, slow
from testkit.environment import TIMEOUT

from stomp_harness import StompTest

SCRIPTS = ("/@stomp/stompjs/bundles/stomp.umd.min.js", "/mqtt/dist/mqtt.min.js")
HELPERS = """
const connectStomp = () => new Promise((resolve, reject) => {
  const client = new StompJs.Client({
    brokerURL: test.stompUrl, connectHeaders: test.login, reconnectDelay: 0, splitLargeFrames: true,
    heartbeatIncoming: 2000, heartbeatOutgoing: 1000,
    onConnect: () => resolve(client), onStompError: (frame) => reject(new Error(frame.headers.message)),
  });
  client.activate();
});
const connectMqtt = (protocolVersion) => mqtt.connectAsync(test.mqttUrl, {
  protocolVersion, username: test.login.login, password: test.login.passcode, reconnectPeriod: 0,
});
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const until = async (condition) => { while (!condition()) await sleep(10); };
"""


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


@slow
@corelane_only
class Browser(StompTest):
    @classmethod
    def setUpClass(cls):
        from playwright.sync_api import sync_playwright

        super().setUpClass()
        handler = functools.partial(QuietHandler, directory=os.environ["NODE_MODULES"])
        cls.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
        threading.Thread(target=cls.server.serve_forever, daemon=True).start()
        cls.addClassCleanup(cls.server.shutdown)
        driver = sync_playwright().start()
        cls.addClassCleanup(driver.stop)
        args = ["--disable-gpu", "--no-proxy-server", "--host-resolver-rules=MAP other.example 127.0.0.1"]
        cls.browser = driver.chromium.launch(executable_path=shutil.which("chromium"), args=args)
        cls.addClassCleanup(cls.browser.close)

    def evaluate(self, script, host="localhost"):
        """Runs the body of an async function in a page from `host`, and returns its result."""
        page = self.browser.new_page(ignore_https_errors=True)
        self.addCleanup(page.close)
        page.goto(f"http://{host}:{self.server.server_port}/")
        for url in SCRIPTS:
            page.add_script_tag(url=url)
        base = f"ws{'s' if self.broker.secure else ''}://127.0.0.1"
        test = {"name": self.name, "login": self.login, "stompUrl": f"{base}:{self.broker.next_node().stomp_port}/ws"}
        test["mqttUrl"] = f"{base}:{self.broker.next_node().mqtt_port}/mqtt"
        race = f"Promise.race([(async () => {{ {script} }})(), sleep({TIMEOUT * 1000}).then(() => 'timeout')])"
        return page.evaluate(f"(test) => {{ {HELPERS} return {race}; }}", test)

    def test_stomp_js_exchanges_text_and_binary_messages_and_closes_cleanly(self):
        result = self.evaluate("""
            const client = await connectStomp(), destination = `/queue/${test.name}`, received = [];
            client.subscribe(destination, (message) => received.push(message), { ack: "client-individual" });
            await sleep(6500);  // Only heart-beats keep the connection open.
            const large = "grüße ".repeat(50000);
            client.publish({ destination, body: large, headers: { note: "a:b" } });
            client.publish({ destination, binaryBody: new Uint8Array([0, 255, 1]) });
            client.publish({ destination, body: "kept" });
            await until(() => received.length === 3);
            const [text, binary] = received;
            text.ack();
            binary.ack();
            const closed = new Promise((resolve) => client.webSocket.addEventListener("close", resolve));
            await client.deactivate();
            return [text.body === large, text.headers.note, [...binary.binaryBody], (await closed).code];
        """)
        self.assertEqual(result, [True, "a:b", [0, 255, 1], 1000])
        self.assertEqual(self.drain(self.queue), ["kept"])

    def test_mqtt_js_and_stomp_js_reach_each_other(self):
        result = self.evaluate("""
            const stomp = await connectStomp(), old = await connectMqtt(4), modern = await connectMqtt(5);
            const overStomp = [], overMqtt = [];
            stomp.subscribe(`/topic/${test.name}.*`, (message) => overStomp.push(message.body.length), { receipt: "r" });
            await new Promise((resolve) => stomp.watchForReceipt("r", resolve));
            modern.on("message", (_, payload) => overMqtt.push(payload.length));
            await modern.subscribeAsync(`${test.name}/+`, { qos: 2 });
            await old.publishAsync(`${test.name}/a`, "x".repeat(200000), { qos: 2 });
            await until(() => overMqtt.length === 1);
            stomp.publish({ destination: `/topic/${test.name}.b`, body: "abc" });
            await until(() => overStomp.length === 2 && overMqtt.length === 2);
            await Promise.all([old.endAsync(), modern.endAsync()]);
            return [overStomp, overMqtt];
        """)
        self.assertEqual(result, [[200_000, 3]] * 2)

    def test_page_of_another_site_needs_a_real_password(self):
        script = "return (await Promise.allSettled([connectStomp(), connectMqtt(5)])).map((it) => it.status);"
        expected = "fulfilled" if self.broker.secure else "rejected"
        self.assertEqual(self.evaluate(script, host="other.example"), [expected] * 2)
