# Alerts for zbroker. A job is a cluster, and its name begins with "zbroker".
# Critical: records are refused, or less can fail than was planned. Warning: it can wait until the morning.
groups:
  - name: zbroker-findings
    rules:
      # Every node reports the cluster's findings, so they are merged. Two minutes allow for a restart.
      - alert: ZbrokerUnhealthy
        expr: max by (job, code, subject) (zbroker_finding_unhealthy{code!="not_in_sync"}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.code }} {{ $labels.subject }}"
          description: "`zbroker cluster status` says what is wrong, and how to fix it."

      # A node that copies what it missed needs nobody, unless it never ends.
      - alert: ZbrokerNotInSync
        expr: max by (job, code, subject) (zbroker_finding{code="not_in_sync"}) == 1
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.subject }} has not caught up for 30 minutes"
          description: "`zbroker cluster status` shows how far behind it is."

      - alert: ZbrokerFinding
        expr: max by (job, code, subject) (zbroker_finding_unhealthy) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.code }} {{ $labels.subject }}"
          description: "`zbroker cluster status` says what is wrong, and how to fix it."

  # A node that is dead or hangs reports no findings.
  - name: zbroker-nodes
    rules:
      - alert: ZbrokerNodeUnreachable
        expr: up{job=~"zbroker.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
          description: "Check that the node runs, and `http` and `http_hosts` in its file."

      - alert: ZbrokerNodeNotServing
        expr: zbroker_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} runs, but serves no clients"
          description: "Its log and its page /health say what it waits for."

  - name: zbroker-disks
    rules:
      - alert: ZbrokerDiskFull
        expr: zbroker_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} has no room for records"
          description: "Free some space, or shorten a topic's retention."

      - alert: ZbrokerDiskStalled
        expr: zbroker_disk_stalled_seconds > 30
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} does not answer"
          description: "No write has ended for more than 30 seconds. Check the disk and the kernel's log."

      - alert: ZbrokerDiskFillingUp
        expr: zbroker_disk_full_in_seconds < 24 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day"
          description: "Free some space, or shorten a topic's retention."

      - alert: ZbrokerDiskLow
        expr: zbroker_disk_free_bytes < 2 * 1024 ^ 3
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has less than 2 GiB free"
          description: "Free some space, or shorten a topic's retention."

  - name: zbroker-groups
    rules:
      # The node that reports a lag changes with the partition's leader. These series do not.
      - record: zbroker:group_lag:records
        expr: max by (job, group, topic, partition) (zbroker_group_lag)
      # Deleted records count too, or a short retention would hide a group that has stopped.
      # The records that wait for a running archive's next file, or for a view's `--every`, do not count.
      - record: zbroker:group_uncommitted:records
        expr: |
          max by (job, group, topic, partition) (
            (zbroker_group_lag + zbroker_group_deleted_records)
              or (zbroker_group_lag - zbroker_group_waiting_records)
              or zbroker_group_lag
          )
      - record: zbroker:partition_end:records
        expr: max by (job, topic, partition) (zbroker_partition_high_watermark)

      # The group has not yet committed what the partition had 15 minutes ago. So one rule fits a topic with a record
      # an hour and one with thousands a second, and a group that has stopped as well as one that is too slow.
      # The groups of `zbroker produce --once` read nothing.
      - alert: ZbrokerGroupBehind
        expr: |
          count by (job, group, topic) (
            zbroker:group_uncommitted:records{group!~"once:.*"}
              > on (job, topic, partition) group_left ()
            clamp_min(zbroker:partition_end:records - zbroker:partition_end:records offset 15m, 0)
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} is more than 15 minutes behind in {{ $labels.topic }}"
          description: >-
            `zbroker group describe {{ $labels.group }}` shows its members. If the group is not meant to read this topic
            any more, run `zbroker group delete {{ $labels.group }} --topic {{ $labels.topic }}` while it is stopped.

  # Dead and lost jobs are findings. A worker whose handler hangs keeps its lease, so only the lease's age tells.
  - name: zbroker-queues
    rules:
      - alert: ZbrokerQueueWithoutWorkers
        expr: |
          max by (job, queue) (zbroker_queue_jobs{state="waiting"}) > 0
            and max by (job, queue) (zbroker_queue_workers) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Jobs wait in queue {{ $labels.queue }}, and it has no worker"
          description: "Start a worker. Delete a queue that nobody uses, since it keeps its records from expiring."

      - alert: ZbrokerJobHangs
        expr: max by (job, queue) (zbroker_queue_oldest_lease_seconds) > 3600
        labels: {severity: warning}
        annotations:
          summary: "A job of queue {{ $labels.queue }} has run for over an hour"
          description: "`zbroker queue jobs {{ $labels.queue }} --state leased` names its worker. Set a job timeout."

  # A service that keeps ending or runs nowhere is a finding. These rules are for slower trouble.
  - name: zbroker-services
    rules:
      - alert: ZbrokerServiceRestarts
        expr: sum by (job, service) (increase(zbroker_service_restarts_total[6h])) > 10
        labels: {severity: warning}
        annotations:
          summary: "Service {{ $labels.service }} was restarted more than 10 times in 6 hours"
          description: "`zbroker service describe {{ $labels.service }}` shows how it ended, and its output."

      # Leave out bridges that are quiet at night or at weekends.
      - alert: ZbrokerBridgeIdle
        expr: min by (job, service, bridge) (zbroker_service_bridge_idle_seconds) > 3600
        labels: {severity: warning}
        annotations:
          summary: "Bridge {{ $labels.bridge }} has moved no message for an hour"
          description: "Its source is silent, or it waits for its sink: `zbroker service describe {{ $labels.service }}`."

  - name: zbroker-users
    rules:
      - alert: ZbrokerUserSlowed
        expr: max by (job, user, direction) (rate(zbroker_user_slowed_seconds_total[5m])) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "User {{ $labels.user }} is held back by its rate most of the time ({{ $labels.direction }})"
          description: "The device is faulty, or needs a higher rate: `zbroker user allow {{ $labels.user }} --rate`."
