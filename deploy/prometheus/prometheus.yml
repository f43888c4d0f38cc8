# Scrapes the members of docker-compose.yml. For `pontoon cluster`, use these targets instead: 127.0.0.1:2379,
# 127.0.0.1:22379, 127.0.0.1:32379. If client certificates are required, use the port of listen-metrics-urls.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - rules.yml

scrape_configs:
  # The alerting rules select this job name.
  - job_name: pontoon
    static_configs:
      - targets: ["node1:2379", "node2:2379", "node3:2379"]
