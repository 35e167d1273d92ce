"""Parses a running broker's metrics with Prometheus' own OpenMetrics parser, before and after traffic."""

import urllib.request

from prometheus_client.openmetrics.parser import text_string_to_metric_families

from testkit.cases import BrokerTest

RECORDS = 20000


def scrape(url):
    with urllib.request.urlopen(
        urllib.request.Request(url, headers={"Accept": "application/openmetrics-text"})
    ) as response:
        content_type = response.headers["content-type"]
        assert content_type.startswith("application/openmetrics-text; version=1.0.0"), content_type
        families = list(text_string_to_metric_families(response.read().decode()))
    for family in families:
        assert family.documentation, f"{family.name} has no help"
        assert not family.unit or family.name.endswith("_" + family.unit), family.name
    return {(s.name, tuple(sorted(s.labels.items()))): s.value for f in families for s in f.samples}


class OpenMetrics(BrokerTest):
    nodes = 1

    def test_counters_follow_traffic(self):
        url = f"http://127.0.0.1:{self.broker.nodes[0].admin_port}/metrics"
        before = scrape(url)
        self.broker.cli("topic", "create", "orders", "--partitions", 4)
        self.broker.cli("produce", "orders", stdin=f"{'x' * 100}\n" * RECORDS)
        after = scrape(url)
        records = ("corelane_appended_records_total", ())
        self.assertEqual(after[records] - before[records], RECORDS)
        decreased = [key for key, value in before.items() if key[0].endswith("_total") and after[key] < value]
        self.assertEqual(decreased, [])
