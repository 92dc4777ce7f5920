# Paths are relative to this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

# Without an Alertmanager, alerts only show on Prometheus' page /alerts.
# alerting:
#   alertmanagers:
#     - static_configs: [{targets: ["localhost:9093"]}]

scrape_configs:
  # One job for each cluster. The alerts look for jobs with "quorate" in their names.
  - job_name: quorate
    static_configs:
      # Each server's --http. Remove a server here when it has left.
      - targets: ["10.0.0.1:7947", "10.0.0.2:7947", "10.0.0.3:7947"]
    # For --http-tokens. With exactly this prefix, the metrics name your methods, queues and tables,
    # but the token reads none of your data:
    #   quorate tokens generate tokens.toml --name prometheus --role read --prefix metrics-only/ > quorate.token
    authorization:
      credentials_file: quorate.token
    # For --tls-cert.
    scheme: https
    tls_config:
      ca_file: ca.crt
      # For --tls-client-ca.
      # cert_file: client.crt
      # key_file: client.key
