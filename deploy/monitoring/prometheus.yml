# prometheus --config.file=deploy/monitoring/prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files:
  - alerts.yml
scrape_configs:
  # One job for each cluster, whose name begins with corelane, with the admin.listener of each node.
  - job_name: corelane
    static_configs:
      - targets: ["127.0.0.1:9644"]
