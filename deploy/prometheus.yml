# Scrapes three nodes. alerts.yml, the cluster's ca.pem and prometheus.token are read from the same
# directory. docs/operate/monitoring.md shows how to create that token.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: quorumq
    scheme: https
    tls_config: {ca_file: ca.pem}
    authorization: {credentials_file: prometheus.token}
    static_configs:
      - targets: ["node-1.example:9600", "node-2.example:9600", "node-3.example:9600"]
