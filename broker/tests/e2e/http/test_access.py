"""Credentials, permissions, quotas and requests from web pages."""

import concurrent.futures
import functools
import http.server
import os
import ssl
import subprocess
import threading
import time

from testkit.cases import slow
from testkit.certificates import jwks, signed_token, trusted_certificate
from testkit.environment import BINARY, WORK
from testkit.ports import free_port

from proxy import ProxyTest, values

KEYS = WORK / "keys.json"
PAGE_PORT = free_port()
ORIGIN = f"http://localhost:{PAGE_PORT}"


def bearer(user, seconds, **claims):
    token = signed_token("k", {"sub": user, "exp": int(time.time() + seconds), **claims})
    return {"auth": None, "headers": {"Authorization": f"Bearer {token}"}}


class Logins(ProxyTest):
    secure = True
    settings = {
        "sasl.enabled.mechanisms": "SCRAM-SHA-256,OAUTHBEARER",
        "sasl.oauthbearer.jwks.endpoint.url": f"file://{KEYS}",
        "connections.max.reauth.ms": 6000,
    }

    @classmethod
    def setUpClass(cls):
        KEYS.write_text(jwks("k"))
        super().setUpClass()

    def writer(self, topic):
        """Returns the login of a new user who may only write to the topic."""
        user = self.unique()
        login = user, self.broker.cli("user", "create", user).strip()
        self.broker.cli("acl", "allow", user, "write", "--topic", topic)
        self.eventually(lambda: self.proxy.request("GET", f"/topics/{topic}", auth=login).ok)
        return login

    def test_pooled_login_is_not_shared_with_other_credentials(self):
        self.post(topic := self.topic(), "x")
        for login in None, ("admin", "wrong"), ("admin", ""), ("", ""), ("=" * 598, "x"), ("a" * 20000, "x"):
            response = self.expect(401, "POST", f"/topics/{topic}", "y", auth=login)
            self.assertIn("Basic", response.headers["WWW-Authenticate"])
        self.assertEqual(values(self.get(topic)), ["x"])
        self.expect(200, "GET", "/health/ready", auth=None)

    def test_acls_apply_and_deleted_user_loses_access(self):
        topic, other = self.topic(), self.topic()
        login = self.writer(topic)
        self.post(topic, "x", auth=login, headers={"Host": "any.example"})
        self.post(other, "x", 403, auth=login)
        self.expect(403, "GET", f"/topics/{topic}/records", auth=login)
        self.expect(403, "PUT", f"/groups/g/offsets?topic={topic}&cursor=0:0", auth=login)
        self.assertEqual(self.expect(200, "GET", "/topics", auth=login).json(), [topic])
        self.broker.cli("user", "delete", login[0])
        self.eventually(lambda: self.proxy.request("GET", "/topics", auth=login).status_code == 401)

    def test_revocation_reaches_pooled_connections_and_long_polls(self):
        for change, status in (("disable {0}", 401), ("delete {0}", 401), ("revoke {0} read --topic {1}", 403)):
            login = self.writer(topic := self.topic())
            self.broker.cli("user", "grant", login[0], "read", "--topic", topic)
            poll = functools.partial(self.proxy.request, "GET", auth=login)
            self.eventually(lambda: poll(f"/topics/{topic}/records").ok)
            with concurrent.futures.ThreadPoolExecutor() as pool:
                waiting = pool.submit(poll, f"/topics/{topic}/records?timeout=20s")
                self.broker.cli("user", *change.format(login[0], topic).split())
                self.eventually(lambda: poll(f"/topics/{topic}/records").status_code == status)
                self.post(topic, "secret")
                # A deleted user's poll gets 403 if the broker checks its grants before it closes the connection.
                self.assertIn(waiting.result().status_code, (status, 403))

    def test_bearer_token(self):
        topic = self.topic()
        self.post(topic, "x", **bearer("admin", 600))
        self.post(topic, "x", **bearer("admin", 600, groups="g" * 47_000))
        self.post(topic, "x", 403, **bearer("stranger", 600))
        self.post(topic, "x", 401, **bearer("admin", -600))
        self.post(topic, "x", 401, auth=None, headers={"Authorization": "Bearer " + "x" * 64_000})

    @slow
    def test_quota_slows_the_caller(self):
        login = self.writer(topic := self.topic())
        self.broker.cli("quota", "set", "--user", login[0], "--produce", "50KB/s")
        start = time.monotonic()
        for _ in range(4):
            self.post(topic, b"x" * 200000, auth=login)
        self.assertGreater(time.monotonic() - start, 4)

    def test_certificate_is_reloaded(self):
        served = functools.partial(ssl.get_server_certificate, ("127.0.0.1", self.proxy.port))
        before = served()
        os.replace(trusted_certificate("renewed"), trusted_certificate("proxy"))
        self.eventually(lambda: served() != before)

    def test_unsafe_options_are_rejected(self):
        oauth = WORK / "oauth.properties"
        oauth.write_text(
            "sasl.mechanism=OAUTHBEARER\nsasl.oauthbearer.token.endpoint.url=http://127.0.0.1:1/token\n"
            'sasl.jaas.config=OAuthBearerLoginModule required clientId="proxy" clientSecret="secret";\n'
        )
        for option, reason in [
            ("--listen=0.0.0.0:0", "--allow-plaintext"),
            ("--sasl-user=admin", "each request"),
            (f"--command-config={oauth}", "each request"),
        ]:
            result = subprocess.run([BINARY, "http", option], capture_output=True, text=True, timeout=30)
            self.assertEqual(result.returncode, 2)
            self.assertIn(reason, result.stderr)


class WebPages(ProxyTest):
    secure, nodes = False, 1
    options = ("--allow-origin", ORIGIN, "--allow-host", "proxy.internal")

    def test_cross_site_requests_and_rebinding_are_rejected(self):
        topic = self.topic()
        for headers in {"Origin": "http://evil.example"}, {"Origin": "null"}, {"Sec-Fetch-Site": "same-site"}:
            self.post(topic, "x", 403, headers=headers)
        for host in "evil.example:8082", "localhost.evil.example":
            self.expect(401, "GET", "/topics", headers={"Host": host})
            self.expect(400, "GET", "/topics", headers={"Host": host}, auth=("made", "up"))
            self.expect(403, "GET", "/metrics", headers={"Host": host}, auth=("made", "up"))
        for host in "proxy.internal:80", "[::1]:1", "LOCALHOST":
            self.expect(204, "GET", f"/topics/{topic}/records", headers={"Host": host})

    @slow
    def test_only_the_allowed_page_can_use_a_real_browser(self):
        topic, pages = self.topic(), WORK / "pages"
        url = f"{self.proxy.url}/topics/{topic}"
        pages.mkdir()
        (pages / "index.html").write_text(f"""<body><script type="module">
            const post = (options) => fetch("{url}", {{ method: "POST", body: location.hostname, ...options }});
            try {{
              await post({{ mode: "no-cors" }}).catch(() => {{}});
              await post({{ headers: {{ "Content-Type": "application/json" }} }});
              document.body.textContent = (await fetch("{url}/records")).headers.get("Corelane-Cursor");
            }} catch {{ document.body.textContent = "blocked"; }}</script>""")
        handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=pages)
        server = http.server.ThreadingHTTPServer(("127.0.0.1", PAGE_PORT), handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        browser = [
            "chromium",
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--virtual-time-budget=9000",
            "--dump-dom",
        ]
        for page, shown in (f"http://127.0.0.1:{PAGE_PORT}", "blocked"), (ORIGIN, "0:2"):
            result = subprocess.run([*browser, page], capture_output=True, text=True, timeout=120)
            self.assertIn(f"<body>{shown}", result.stdout)
        self.assertEqual(values(self.get(topic)), ["localhost"] * 2)
