# prometheus --config.file=deploy/monitoring/prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files:
  - alerts.yml
scrape_configs:
  # Define one job per cluster and list the admin.listener address of every node as a target.
  # The alert rules expect the job name to start with "corelane".
  - job_name: corelane
    static_configs:
      - targets: ["127.0.0.1:9644"]
