# Recording and alert rules of Quarry. Every metric is one of docs/metrics.md, every runbook a heading of docs/operations.md; tests check both.
groups:
  - name: quarry.recording
    rules:
      - record: quarry:calls:rate1m
        expr: "sum by (cluster, job) (rate(quarry_rpc_requests_total[1m]))"
      - record: quarry:commits:rate1m
        expr: "sum by (cluster) (rate(quarry_meta_commits_total{outcome=\"committed\"}[1m]))"
      - record: quarry:refusals:rate5m
        expr: "sum by (cluster, kind, resource) (rate(quarry_rpc_refusals_total[5m]))"
      - record: quarry:evicted_bytes:rate5m
        expr: "sum by (cluster) (rate(quarry_meta_evicted_bytes_total[5m]))"
      - record: quarry:space_bytes
        expr: "sum by (cluster, state) (quarry_meta_space_bytes)"
      - record: quarry:raft_fsync_seconds:p99_5m
        expr: "histogram_quantile(0.99, sum by (cluster, instance, le) (rate(quarry_raft_fsync_duration_seconds_bucket[5m])))"
      - record: quarry:commit_call_seconds:p99_5m
        expr: "histogram_quantile(0.99, sum by (cluster, le) (rate(quarry_rpc_request_duration_seconds_bucket{method=\"/quarry.v1.DataNode/Commit\"}[5m])))"
      - record: quarry:raft_lag_entries
        expr: "max by (cluster, group) (quarry_raft_commit_index) - on (cluster, group) group_right () quarry_raft_applied_index"
      - record: quarry:groups_led
        expr: "sum by (cluster, instance) (quarry_raft_is_leader)"
      # How many meta nodes vote, as those that answer say, or said within three days. Not the series of up: a pod without an address has none.
      # Meta nodes of versions that do not say it are counted by their targets.
      - record: quarry:voters
        expr: "max by (cluster) (quarry_meta_voters) > 0 or max by (cluster) (last_over_time(quarry_meta_voters[3d])) > 0 or count by (cluster) (up{job=\"quarry-meta\"})"
      # Those of them that answer: nodes that say that they do not vote are not counted, unless the cluster is not made yet.
      - record: quarry:voters_up
        expr: "sum by (cluster) (up{job=\"quarry-meta\"}) - (count by (cluster) (quarry_meta_voters == 0 and on (cluster) max by (cluster) (last_over_time(quarry_meta_voters[3d])) > 0) or quarry:voters * 0) or quarry:voters * 0"

  - name: quarry.alerts
    rules:
      - alert: QuarryGroupWithoutLeader
        expr: "max by (cluster, group) (quarry_raft_is_leader) == 0"
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Group {{ $labels.group }} of {{ $labels.cluster }} has no leader"
          description: "Nothing can be written to the group, and nothing be read from it that needs a new lease."
          runbook_url: docs/operations.md#quarrygroupwithoutleader
      - alert: QuarryQuorumLost
        expr: "quarry:voters_up < floor(quarry:voters / 2) + 1"
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cluster }} has no majority of meta nodes"
          description: "Only {{ $value }} meta nodes answer."
          runbook_url: docs/operations.md#quarryquorumlost
      - alert: QuarryQuorumAtRisk
        expr: "quarry:voters_up == floor(quarry:voters / 2) + 1 < quarry:voters"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} loses its majority with the next meta node"
          description: "{{ $value }} meta nodes answer, which is the smallest majority."
          runbook_url: docs/operations.md#quarryquorumatrisk
      - alert: QuarryMetaAbsent
        expr: "absent(up{job=\"quarry-meta\"})"
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus has no meta node to ask"
          description: "No series of the job quarry-meta is there: all meta nodes are gone, or they are not found."
          runbook_url: docs/operations.md#quarrymetaabsent
      - alert: QuarryMetaDown
        expr: "up{job=\"quarry-meta\"} == 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Meta node {{ $labels.instance }} does not answer"
          description: "Its admin port has not been read for two minutes."
          runbook_url: docs/operations.md#quarrymetadown
      - alert: QuarryNotReady
        expr: "quarry_process_ready == 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} runs and does not serve"
          description: "Its /readyz says what it waits for."
          runbook_url: docs/operations.md#quarrynotready
      - alert: QuarryDiskNearlyFull
        expr: "quarry_process_disk_available_bytes / quarry_process_disk_bytes < 0.1"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full but for {{ $value | humanizePercentage }}"
          description: "A meta node that cannot write its log stops for good."
          runbook_url: docs/operations.md#quarrydisknearlyfull
      - alert: QuarryDataNodeDown
        expr: "up{job=\"quarry-datanode\"} == 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Data node {{ $labels.instance }} does not answer"
          description: "Its admin port has not been read for two minutes."
          runbook_url: docs/operations.md#quarrydatanodedown
      - alert: QuarryDataNodeDead
        expr: "max by (cluster) (quarry_meta_data_nodes{state=\"dead\"}) > 0"
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} data nodes of {{ $labels.cluster }} are declared dead"
          description: "Their memory and the copies in it are void; values with no other copy are gone."
          runbook_url: docs/operations.md#quarrydatanodedead
      - alert: QuarryFollowerLags
        expr: "quarry:raft_lag_entries > 5000"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind in group {{ $labels.group }}"
          description: "If the others fail it must catch up before it can lead."
          runbook_url: docs/operations.md#quarryfollowerlags
      - alert: QuarryFsyncSlow
        expr: "quarry:raft_fsync_seconds:p99_5m > 0.05"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to make the log durable (p99)"
          description: "Every commit waits for it; beyond an election timeout leaders change."
          runbook_url: docs/operations.md#quarryfsyncslow
      - alert: QuarryLeadersChange
        expr: "max by (cluster, group) (increase(quarry_raft_leader_changes_total[15m])) > 5"
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} of {{ $labels.cluster }} had {{ $value | humanize }} leaders in 15 minutes"
          description: "Each change costs about an election timeout in which the group does not answer."
          runbook_url: docs/operations.md#quarryleaderschange
      - alert: QuarryProposalsFail
        expr: "sum by (cluster, group) (rate(quarry_raft_proposals_failed_total[5m])) > 0.1"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Proposals to group {{ $labels.group }} of {{ $labels.cluster }} fail"
          description: "Callers hear Indeterminate and must look before they repeat."
          runbook_url: docs/operations.md#quarryproposalsfail
      - alert: QuarryLeadersSkewed
        expr: "max by (cluster) (quarry:groups_led) - min by (cluster) (quarry:groups_led) > 3"
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "Leaders of {{ $labels.cluster }} sit unevenly on its meta nodes"
          description: "One meta node leads {{ $value }} groups more than another."
          runbook_url: docs/operations.md#quarryleadersskewed
      - alert: QuarryNoSpace
        expr: "sum by (cluster, resource) (rate(quarry_rpc_refusals_total{kind=\"no_space\"}[5m])) > 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} refuses writes for want of {{ $labels.resource }}"
          description: "{{ $value | humanize }} refusals per second."
          runbook_url: docs/operations.md#quarrynospace
      - alert: QuarryTooManyRequests
        expr: "sum by (cluster, instance, resource) (rate(quarry_rpc_refusals_total{kind=\"too_many_requests\"}[5m])) > 1"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} turns calls away: {{ $labels.resource }}"
          description: "{{ $value | humanize }} refusals per second; the limits are in [limits] of its configuration."
          runbook_url: docs/operations.md#quarrytoomanyrequests
      - alert: QuarryEvictionsHigh
        expr: "sum by (cluster) (increase(quarry_meta_evicted_bytes_total[1h])) > sum by (cluster) (quarry_meta_space_bytes{state=\"committed\"}) > 0"
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} evicts all that it holds within an hour"
          description: "Values are gone before most readers come for them: there is too little memory for this load."
          runbook_url: docs/operations.md#quarryevictionshigh
      - alert: QuarryUntrustedCallers
        expr: "sum by (cluster, instance) (increase(quarry_rpc_refusals_total{kind=\"untrusted\"}[10m])) > 0 or sum by (cluster, instance) (increase(quarry_tls_handshakes_refused_total{reason=~\"certificate|expired|other_root\"}[10m])) > 0"
        labels: { severity: warning }
        annotations:
          summary: "Somebody calls {{ $labels.instance }} with a certificate that does not hold"
          description: "Revoked, expired or of another root: a node that was not given its new key, or an intruder."
          runbook_url: docs/operations.md#quarryuntrustedcallers
      - alert: QuarryCertificateExpires
        expr: "quarry_tls_certificate_expiry_time_seconds - time() < 14 * 86400"
        labels: { severity: warning }
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} expires within 14 days, or has expired"
          description: "After the expiry, new connections to and from this node fail."
          runbook_url: docs/operations.md#quarrycertificateexpires
      - alert: QuarryCredentialsRejected
        expr: "quarry_tls_credentials_rejected == 1"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use its credentials file"
          description: "The node keeps its old credentials and would not start again."
          runbook_url: docs/operations.md#quarrycredentialsrejected
      - alert: QuarryDamagedCopies
        expr: "sum by (cluster, shard) (increase(quarry_meta_damaged_copies_total[1h])) > 0"
        labels: { severity: critical }
        annotations:
          summary: "Copies of shard {{ $labels.shard }} of {{ $labels.cluster }} were damaged"
          description: "{{ $value | humanize }} copies failed their check within an hour: memory or a card is failing."
          runbook_url: docs/operations.md#quarrydamagedcopies
      - alert: QuarryRestarts
        expr: "changes(quarry_process_start_time_seconds[1h]) > 2"
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times within an hour"
          description: "Its log says why it ended."
          runbook_url: docs/operations.md#quarryrestarts
      - alert: QuarryFabricDeadlines
        expr: "sum by (cluster, instance) (rate(quarry_fabric_endpoints_deadline_closed_total[5m])) > 0.1"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Fabric operations of {{ $labels.instance }} do not complete"
          description: "Endpoints are closed because their peers take longer than the deadline."
          runbook_url: docs/operations.md#quarryfabricdeadlines
      - alert: QuarryVersionsMixed
        expr: "count by (cluster) (count by (cluster, version) (quarry_build_info)) > 1"
        for: 2h
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.cluster }} runs {{ $value }} versions"
          description: "A rolling update that was not finished."
          runbook_url: docs/operations.md#quarryversionsmixed
