# Prometheus alerting rules. They expect a job named "dynamo-py" that scrapes the nodes' HTTP ports:
#
#   scrape_configs:
#     - job_name: dynamo-py
#       static_configs: [{targets: ["a:7702", "b:7702", "c:7702"]}]
#   rule_files: [alerts.yaml]
#
# If a machine runs several nodes, scrape all of them, and give them the label "machine". A dead machine
# is then one alert, and has one vote in a majority. This rule takes the label from the host name:
#
#       relabel_configs: [{source_labels: [__address__], regex: "(.+):[0-9]+", target_label: machine}]
#
# To get one notification for a machine's disk, clock or link, use this in Alertmanager's route:
#
#   group_by: [alertname, region, machine]
#
# With several regions, give each target the label "region", because quorums count within a region:
#
#       static_configs:
#         - {targets: ["a:7702", "b:7702", "c:7702"], labels: {region: eu}}
#         - {targets: ["us-a:7702", "us-b:7702", "us-c:7702"], labels: {region: us}}
#
# DynamoNodeNotSeen needs one Prometheus that scrapes all regions.
#
# The severity "page" marks problems that make requests fail now, and "ticket" marks problems that can
# wait until the morning. Each runbook_url points to a section of the manual. Prefix these links with
# the address at which you host the manual.
groups:
  - name: dynamo-py
    rules:
      - alert: DynamoMachineDown
        expr: >-
          max by (job, region, machine) (up{job="dynamo-py", machine!=""}) == 0
          and count by (job, region, machine) (up{job="dynamo-py"}) > 1
        for: 4m  # Sooner than DynamoNodeDown, which this alert suppresses.
        labels: {severity: ticket}
        annotations:
          summary: "No node of machine {{ $labels.machine }} is responding. Run dyn-cli doctor"
          runbook_url: docs/operate/doctor.md#machines-with-several-nodes

      - alert: DynamoNodeDown
        expr: >-
          up{job="dynamo-py"} == 0 unless on (job, region, machine)
          ALERTS{alertname="DynamoMachineDown", alertstate="firing"}
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is not responding. The other nodes serve its keys in the meantime"
          runbook_url: docs/operate/troubleshooting.md#a-node-does-not-start

      - alert: DynamoMajorityDown
        # The nodes of a machine share one vote. With fewer than three machines, each node has one.
        # The limit is a half, with a margin for rounding errors.
        expr: >-
          (avg by (job, region) (avg by (job, region, machine) (up{job="dynamo-py"}))
          and count by (job, region) (count by (job, region, machine) (up{job="dynamo-py"})) >= 3
          or avg by (job, region) (up{job="dynamo-py"})) < 0.500001
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "At least half of the machines or nodes{{ with $labels.region }} in {{ . }}{{ end }} are down, so many keys have no quorum"
          runbook_url: docs/operate/running-a-cluster.md#lost-nodes

      - alert: DynamoNodeNotSeen
        expr: min by (job) (dynamo_nodes_up) < count by (job) (up{job="dynamo-py"} == 1)
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "A node cannot reach other running nodes. Check the network"
          runbook_url: docs/operate/troubleshooting.md#connections-that-die

      - alert: DynamoDiskFull
        expr: dynamo_disk_full > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} rejects writes because its disk is full"
          runbook_url: docs/operate/troubleshooting.md#messages-in-a-nodes-log

      - alert: DynamoCommitsFail
        expr: increase(dynamo_commit_failures_total[5m]) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot write to its disk"
          runbook_url: docs/operate/troubleshooting.md#messages-in-a-nodes-log

      - alert: DynamoDiskHangs
        expr: dynamo_commit_wait_seconds > 5
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The disk of {{ $labels.instance }} has stopped completing writes"
          runbook_url: docs/operate/doctor.md#disks

      - alert: DynamoDiskSlow
        expr: rate(dynamo_commit_seconds_total[5m]) > 0.1 * rate(dynamo_commits_total[5m])
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Commits on {{ $labels.instance }} take more than 100 ms"
          runbook_url: docs/operate/doctor.md#disks

      - alert: DynamoDiskFilling
        expr: >-
          dynamo_disk_used_bytes > 0.85 * (dynamo_disk_used_bytes + dynamo_disk_free_bytes)
          or (dynamo_disk_used_bytes > dynamo_disk_free_bytes
          and predict_linear(dynamo_disk_free_bytes[10m], 6 * 3600) < 0)
        # This is longer than the range above, so that a single large file does not count as a trend.
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.instance }} is 85% full, or will be full within six hours"
          runbook_url: docs/operate/doctor.md#disks

      - alert: DynamoLinkBroken
        expr: dynamo_peers_unreachable > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot connect to a node that is up. Run dyn-cli doctor"
          runbook_url: docs/operate/doctor.md#nodes-and-links

      - alert: DynamoLinkPoor
        expr: dynamo_peer_packet_loss_ratio > 0.02 or dynamo_peer_round_trip_seconds > 0.1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "A link of {{ $labels.instance }} is lossy or slow. Run dyn-cli doctor"
          runbook_url: docs/operate/doctor.md#nodes-and-links

      - alert: DynamoBackupOverdue
        expr: >-
          time() - max by (job) (dynamo_last_backup_timestamp_seconds > 0)
          > min by (job) (dynamo_backup_age_seconds_max > 0)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The last complete backup ended {{ $value | humanizeDuration }} ago"
          runbook_url: docs/operate/doctor.md#background-work

      - alert: DynamoLockStuck
        expr: dynamo_lock_longest_wait_seconds > 600
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "A client has waited {{ $value | humanizeDuration }} for a lock. Run dyn-cli doctor"
          runbook_url: docs/operate/doctor.md#clients-and-their-data

      - alert: DynamoScansSkipTombstones
        expr: >-
          rate(dynamo_scan_tombstones_total[5m]) > 500
          and rate(dynamo_scan_tombstones_total[5m]) > 0.9 * rate(dynamo_scan_rows_total[5m])
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Scans on {{ $labels.instance }} read mostly deleted keys. Run dyn-cli doctor"
          runbook_url: docs/operate/doctor.md#clients-and-their-data

      - alert: DynamoRequestsFail
        expr: >-
          sum by (job, region) (rate(dynamo_requests_failed_total[5m]))
          > 0.01 * sum by (job, region) (rate(dynamo_requests_answered_total[5m]))
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "More than 1% of client requests{{ with $labels.region }} in {{ . }}{{ end }} are failing"
          runbook_url: docs/operate/troubleshooting.md#errors-of-a-client

      - alert: DynamoOverloaded
        expr: rate(dynamo_requests_shed_total[5m]) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is overloaded and rejects requests"
          runbook_url: docs/operate/troubleshooting.md#errors-of-a-client

      - alert: DynamoConnectionsRefused
        expr: >-
          increase(dynamo_client_connections_refused_total[5m])
          + increase(dynamo_peer_connections_refused_total[5m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has reached a connection limit and rejected connections"
          runbook_url: docs/operate/monitoring.md#alerts

      - alert: DynamoLacksFiles
        expr: dynamo_open_files > 0.8 * dynamo_open_files_max
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} files open, and will reject connections at its limit"
          runbook_url: docs/operate/troubleshooting.md#messages-in-a-nodes-log

      - alert: DynamoLacksCpu
        expr: dynamo_event_loop_lag_seconds > 0.5
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Event loop lag on {{ $labels.instance }} delays requests by {{ $value | humanizeDuration }}"
          runbook_url: docs/operate/monitoring.md#alerts

      - alert: DynamoCopiesIncomplete
        expr: dynamo_partitions_incomplete > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is still bootstrapping {{ $value }} replicas after an hour"
          runbook_url: docs/operate/running-a-cluster.md#a-lost-disk

      - alert: DynamoReplicasDiffer
        expr: dynamo_pairs_in_sync < dynamo_pairs_compared
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "Replicas on {{ $labels.instance }} have differed from those on other nodes for an hour"
          runbook_url: docs/operate/running-a-cluster.md#background-work

      - alert: DynamoRegionBehind
        expr: dynamo_region_lag_seconds > 60
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Writes on {{ $labels.instance }} are not reaching another region"
          runbook_url: docs/operate/regions.md#a-region-is-behind

      - alert: DynamoPurgingBehind
        expr: dynamo_tombstones_overdue_seconds > 3600
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Deleted or expired keys on {{ $labels.instance }} should have been purged {{ $value | humanizeDuration }} ago"
          runbook_url: docs/operate/troubleshooting.md#deleted-keys-are-not-freed

      - alert: DynamoRemovalUnsettled
        expr: max by (job) (dynamo_partitions_unsettled) > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "Since a node was removed, purging in {{ $value }} partitions needs every member. Run dyn-cli doctor"
          runbook_url: docs/operate/troubleshooting.md#deleted-keys-are-not-freed

      - alert: DynamoHintsRefused
        expr: increase(dynamo_hints_refused_total[5m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has used up its hint quota and cannot store more writes for nodes that are down"
          runbook_url: docs/operate/monitoring.md#alerts

      - alert: DynamoDataDamaged
        expr: >-
          dynamo_damaged_parts > 0 or increase(dynamo_damage_found_total[10m]) > 0
          or increase(dynamo_hints_lost_total[10m]) + increase(dynamo_dot_clashes_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has damaged data. Check its disk, and run dyn-cli scrub"
          runbook_url: docs/operate/troubleshooting.md#messages-in-a-nodes-log

      - alert: DynamoClockWrong
        expr: increase(dynamo_clock_alarms_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} receives messages from a node whose clock is more than 10 s ahead of its own"
          runbook_url: docs/operate/troubleshooting.md#messages-in-a-nodes-log

      - alert: DynamoTooManySiblings
        expr: increase(dynamo_puts_with_too_many_siblings_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Puts are rejected because a key has too many siblings"
          runbook_url: docs/operate/troubleshooting.md#errors-of-a-client

      - alert: DynamoCertificateExpires
        expr: >-
          dynamo_certificate_expires_timestamp_seconds - time() < 30 * 86400
          or dynamo_authority_expires_timestamp_seconds - time() < 30 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires within 30 days. Renew it"
          runbook_url: docs/operate/certificates.md#renewal

      - alert: DynamoCertificateExpiresSoon
        expr: >-
          dynamo_certificate_expires_timestamp_seconds - time() < 7 * 86400
          or dynamo_authority_expires_timestamp_seconds - time() < 7 * 86400
        labels: {severity: page}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires within 7 days, or has expired"
          runbook_url: docs/operate/certificates.md#renewal

      - alert: DynamoRevocationListOutdated
        expr: dynamo_revocation_lists_outdated > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has an outdated crl.pem and accepts recently revoked certificates"
          runbook_url: docs/operate/certificates.md#revocation
