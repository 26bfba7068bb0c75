# Scrapes all nodes in compose.yaml. The service name resolves to the address of every node.
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: shoal
    authorization:
      credentials_file: /run/shoal/metrics-key
    dns_sd_configs:
      - names: [node]
        type: A
        port: 8001
