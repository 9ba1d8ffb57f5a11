# Scrapes a daemon of this machine. docs/howto/monitoring.md has the steps.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - "*.rules.yml"

scrape_configs:
  - job_name: dep2p
    authorization:
      credentials_file: dep2p.token
    static_configs:
      - targets: ["127.0.0.1:4780"]
