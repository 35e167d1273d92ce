"""The cost of pages, and the records that the proxy keeps between them."""

from proxy import ProxyTest, values

LINES = [f"{number:0100}" for number in range(2000)]


class Pages(ProxyTest):
    secure = True

    def fill(self, topic, lines=LINES):
        """Writes the lines as one batch."""
        self.post(f"{topic}?format=lines", "\n".join(lines))
        return topic

    def first_cursor(self, topic):
        return self.get(topic, limit=100).headers["Corelane-Cursor"]

    def fetched_bytes(self):
        return sum(node.metric("corelane_fetch_read_bytes_total") for node in self.broker.nodes)

    def test_paging_fetches_each_large_batch_about_once(self):
        topic, before = self.fill(self.fill(self.topic())), self.fetched_bytes()
        self.assertEqual([record["value"] for record in self.read_all(topic, limit=300)], LINES * 2)
        self.assertTrue(400_000 < self.fetched_bytes() - before < 700_000, self.fetched_bytes() - before)

    def test_each_page_of_a_compacted_topic_comes_from_the_broker(self):
        topic = self.topic(1, "--config", "cleanup.policy=compact")
        self.post(f"{topic}?format=lines&key=k", "\n".join(LINES))
        cursor, before = self.first_cursor(topic), self.fetched_bytes()
        self.assertEqual(values(self.get(topic, cursor=cursor, limit=100)), LINES[100:200])
        self.assertGreater(self.fetched_bytes() - before, 200_000)

    def test_page_of_large_records_is_full(self):
        topic = self.topic()
        for _ in range(5):
            self.post(topic, "x" * 20_000)
        self.assertEqual(len(values(self.get(topic, limit=4))), 4)

    def test_next_page_has_no_records_of_a_trimmed_or_recreated_topic(self):
        cursor = self.first_cursor(topic := self.fill(self.topic()))
        self.broker.cli("topic", "trim", topic, "--before", 150, "--yes")
        page = self.get(topic, cursor=cursor, limit=100)
        self.assertEqual((values(page), page.headers["Corelane-Skipped"]), (LINES[150:250], "50"))
        self.broker.cli("topic", "delete", topic)
        self.broker.cli("topic", "create", topic, "--partitions", 1)
        self.eventually(lambda: self.proxy.request("GET", f"/topics/{topic}").ok)
        self.fill(topic, ["new"] * len(LINES))
        self.assertEqual(values(self.get(topic, cursor=page.headers["Corelane-Cursor"], limit=1)), ["new"])

    def test_next_page_needs_the_permission_to_read(self):
        topic, user = self.fill(self.topic()), self.unique()
        login, path = (user, self.broker.cli("user", "create", user).strip()), f"/topics/{topic}/records"
        # The permission to write lets the user describe the topic, so only the fetch is denied.
        for right in "read", "write":
            self.broker.cli("user", "grant", user, right, "--topic", topic)
        self.eventually(lambda: self.proxy.request("GET", f"{path}?limit=100", auth=login).ok)
        self.broker.cli("user", "revoke", user, "read", "--topic", topic)
        self.eventually(lambda: self.proxy.request("GET", f"{path}?from=end", auth=login).status_code == 403)
        self.expect(403, "GET", f"{path}?cursor=0:100", auth=login)

    def test_next_page_of_a_view_follows_its_new_filter(self):
        view = self.unique()
        self.broker.cli("topic", "create", view, "--view-of", self.fill(self.topic()), "--filter", "$key IS NULL")
        self.eventually(lambda: self.proxy.request("GET", f"/topics/{view}").ok)
        cursor = self.first_cursor(view)
        self.broker.cli("topic", "alter", view, "--config", "view.filter=other")
        self.eventually(lambda: self.proxy.request("GET", f"/topics/{view}/records").status_code == 204)
        self.get(view, 204, cursor=cursor)
