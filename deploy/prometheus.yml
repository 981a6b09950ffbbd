# Scrapes three nodes. alerts.yml and the cluster's ca.pem are read from the same directory.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: quorumq
    scheme: https
    tls_config: {ca_file: ca.pem}
    static_configs:
      - targets: ["node-1.example:9600", "node-2.example:9600", "node-3.example:9600"]
