# Prometheus alert rules for lunfs. Scrape the metrics= address of every node in a job named "lunfs".
groups:
  - name: lunfs
    rules:
      - alert: LunfsNodeUnfenced
        expr: lunfs_node_state{state="unfenced"} == 1
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.node }} failed and cannot be fenced"
          description: >-
            Requests for its locks are blocked. Mount the volume on it again, or verify that it is powered off and run
            on {{ $labels.instance }}: lunfs evict {{ $labels.mountpoint }} {{ $labels.id }} --confirm-dead

      - alert: LunfsNodeOffline
        expr: lunfs_node_offline{cause="failed"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.node }} failed and has not returned"
          description: >-
            Mount the volume on it again, or if it is retired, run on {{ $labels.instance }}:
            lunfs forget {{ $labels.mountpoint }} {{ $labels.node }}

      - alert: LunfsMountUnusable
        expr: sum without (state) (lunfs_health{state=~"suspended|failed|unknown"}) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} serves no I/O"
          description: "The node has lost the disk, or its daemon has failed or hangs. Run lunfs status on it."

      - alert: LunfsCorrupt
        expr: lunfs_corrupt == 1
        labels:
          severity: critical
        annotations:
          summary: "The volume on {{ $labels.mountpoint }} is corrupt"
          description: "lunfs status names the blocks. Unmount the volume on all nodes and run fsck.lunfs."

      - alert: LunfsRefusingChanges
        expr: lunfs_refusing_changes > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.node }} refuses changes after a loss"
          description: "Stop all programs that lunfs status {{ $labels.mountpoint }} lists, then start them."

      - alert: LunfsChangesLost
        expr: lunfs_lost_files >= 0
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.node }} has lost changes or locks of {{ $value }} files"
          description: "Check the files that lunfs status lists, then run: lunfs clear {{ $labels.mountpoint }}"

      - alert: LunfsUnreadableBlocks
        expr: lunfs_unreadable_blocks > 0
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.node }} could not read {{ $value }} blocks of the disk"
          description: >-
            Check the disk and restore the files that lunfs status lists, then run: lunfs clear {{ $labels.mountpoint }}

      - alert: LunfsMonitorDown
        expr: up{job="lunfs"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not serve lunfs metrics"
          description: "The volume is unmounted there, or the node is down. Run lunfs status on another node."

      - alert: LunfsDegraded
        expr: lunfs_health{state="degraded"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} is degraded"
          description: "A node, a service or fencing has a problem, or a fault is on record. lunfs status gives the remedy."

      - alert: LunfsFrozen
        expr: lunfs_health{state="frozen"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Writes to {{ $labels.mountpoint }} have been frozen for 5 minutes"
          description: "lunfs status names the node on which to run lunfs thaw."

      - alert: LunfsServiceDown
        expr: count without (state, node) (lunfs_service_state{state!~"running|disabled|unmanaged"}) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Service {{ $labels.service }} is not running"
          description: "Run lunfs status {{ $labels.mountpoint }} on {{ $labels.instance }} for the cause."

      - alert: LunfsServiceFlapping
        expr: increase(lunfs_service_events_total{kind="failed"}[15m]) > 2.5
        labels:
          severity: warning
        annotations:
          summary: "Service {{ $labels.service }} keeps failing on {{ $labels.instance }}"
          description: "lunfs events {{ $labels.mountpoint }} gives the causes."

      - alert: LunfsRequestStuck
        expr: lunfs_request_longest_wait_seconds > 60
        labels:
          severity: warning
        annotations:
          summary: "A request on {{ $labels.instance }} has been waiting for more than a minute"
          description: "lunfs locks {{ $labels.mountpoint }} --top names the file and the node that holds its lock."

      - alert: LunfsGlockContention
        expr: rate(lunfs_glock_wait_seconds_total[5m]) > 0.5
        for: 15m
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.instance }} waits for other nodes more than half of the time"
          description: "lunfs top {{ $labels.mountpoint }} names the programs and the contended files."

      - alert: LunfsLowSpace
        expr: lunfs_free_bytes / lunfs_size_bytes < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.mountpoint }} has {{ $value | humanizePercentage }} free"
          description: "Delete files, or enlarge the device and run lunfs grow."

      - alert: LunfsQuotaNearlyFull
        expr: max without (instance) (lunfs_quota_used_bytes / lunfs_quota_limit_bytes) > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The quota of {{ $labels.kind }} {{ $labels.id }} is {{ $value | humanizePercentage }} full"
          description: "lunfs quota {{ $labels.mountpoint }} report gives its name or path. Delete files, or raise it."
