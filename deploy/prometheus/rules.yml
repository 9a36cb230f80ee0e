# Recording and alert rules. Tests check that every metric is exported and that every runbook is a heading in
# docs/operate/alerts.md.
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
      # The voter count that meta nodes reported within the last three days. Counting `up` would miss pods without an
      # address, so it is only the fallback for versions without this metric.
      - record: quarry:voters
        expr: "max by (cluster) (quarry_meta_voters) > 0 or max by (cluster) (last_over_time(quarry_meta_voters[3d])) > 0 or count by (cluster) (up{job=\"quarry-meta\"})"
      # Voters that are up. Non-voters are subtracted, except before the bootstrap.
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
          description: "Writes to the group fail, and so do reads that need a new lease."
          runbook_url: docs/operate/alerts.md#quarrygroupwithoutleader
      - alert: QuarryQuorumLost
        expr: "quarry:voters_up < floor(quarry:voters / 2) + 1"
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cluster }} has no majority of meta nodes"
          description: "Only {{ $value }} meta nodes are up."
          runbook_url: docs/operate/alerts.md#quarryquorumlost
      - alert: QuarryQuorumAtRisk
        expr: "quarry:voters_up == floor(quarry:voters / 2) + 1 < quarry:voters"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} loses its majority if one more meta node fails"
          description: "{{ $value }} meta nodes are up, which is the smallest majority."
          runbook_url: docs/operate/alerts.md#quarryquorumatrisk
      - alert: QuarryMetaAbsent
        expr: "absent(up{job=\"quarry-meta\"})"
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus has no meta node target"
          description: "The job quarry-meta has no series: all meta nodes are gone, or service discovery is failing."
          runbook_url: docs/operate/alerts.md#quarrymetaabsent
      - alert: QuarryMetaDown
        expr: "up{job=\"quarry-meta\"} == 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Meta node {{ $labels.instance }} is down"
          description: "Scrapes of its admin port have failed for two minutes."
          runbook_url: docs/operate/alerts.md#quarrymetadown
      - alert: QuarryNotReady
        expr: "quarry_process_ready == 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running but not ready"
          description: "Its /readyz endpoint gives the reason."
          runbook_url: docs/operate/alerts.md#quarrynotready
      - alert: QuarryDiskNearlyFull
        expr: "quarry_process_disk_available_bytes / quarry_process_disk_bytes < 0.1"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has only {{ $value | humanizePercentage }} free"
          description: "A meta node that cannot write its log shuts down."
          runbook_url: docs/operate/alerts.md#quarrydisknearlyfull
      - alert: QuarryDataNodeDown
        expr: "up{job=\"quarry-datanode\"} == 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Data node {{ $labels.instance }} is down"
          description: "Scrapes of its admin port have failed for two minutes."
          runbook_url: docs/operate/alerts.md#quarrydatanodedown
      - alert: QuarryDataNodeDead
        expr: "max by (cluster) (quarry_meta_data_nodes{state=\"dead\"}) > 0"
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} data nodes of {{ $labels.cluster }} are declared dead"
          description: "Their copies in memory are dropped; cache values with no other copy are lost."
          runbook_url: docs/operate/alerts.md#quarrydatanodedead
      - alert: QuarryPathFailed
        expr: "max by (cluster, fault) (quarry_meta_failed_paths) > 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} paths to nodes of {{ $labels.cluster }} have the fault {{ $labels.fault }}"
          description: "Clients cannot read values that only such a data node holds, or use the groups that such a meta node leads."
          runbook_url: docs/operate/alerts.md#quarrypathfailed
      - alert: QuarryRailDown
        expr: "quarry_datanode_rail_up == 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The rail {{ $labels.address }} of {{ $labels.instance }} has failed"
          description: "Clients use the node's other rails, if it has any."
          runbook_url: docs/operate/alerts.md#quarryraildown
      - alert: QuarryRailMissing
        expr: "quarry_datanode_rails_missing > 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has started without {{ $value }} of its rails"
          description: "The node uses its other rails, and takes these as soon as they have an address."
          runbook_url: docs/operate/alerts.md#quarryrailmissing
      - alert: QuarryDiskTierFails
        expr: "quarry_datanode_disk_working == 0"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk tier of {{ $labels.instance }} is slow, full, failed or foreign"
          description: "Values on that disk miss. Puts are not affected."
          runbook_url: docs/operate/alerts.md#quarrydisktierfails
      - alert: QuarryFollowerLags
        expr: "quarry:raft_lag_entries > 5000"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind in group {{ $labels.group }}"
          description: "The follower must catch up before it can take over as leader."
          runbook_url: docs/operate/alerts.md#quarryfollowerlags
      - alert: QuarryMetaImpaired
        expr: "quarry_meta_impaired == 1"
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a fault of its {{ $labels.cause }}"
          description: "The node gives up its leaderships while the fault lasts. A lack of space stops writes instead."
          runbook_url: docs/operate/alerts.md#quarrymetaimpaired
      - alert: QuarryMetadataNearBudget
        expr: "max by (cluster) (quarry_meta_metadata_bytes{part=\"records\"} / quarry_meta_metadata_budget_bytes) > 0.7"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The metadata of {{ $labels.cluster }} is near its budget"
          description: "Near the budget, caches evict and other writes are refused."
          runbook_url: docs/operate/alerts.md#quarrymetadatanearbudget
      - alert: QuarryFsyncSlow
        expr: "quarry:raft_fsync_seconds:p99_5m > 0.05"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to sync the log (p99)"
          description: "Every commit waits for a sync. Syncs longer than the election timeout cause leader changes."
          runbook_url: docs/operate/alerts.md#quarryfsyncslow
      - alert: QuarryLeadersChange
        expr: "max by (cluster, group) (increase(quarry_raft_leader_changes_total[15m])) > 5"
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} of {{ $labels.cluster }} had {{ $value | humanize }} leaders in 15 minutes"
          description: "Each change makes the group unavailable for about one election timeout."
          runbook_url: docs/operate/alerts.md#quarryleaderschange
      - alert: QuarryProposalsFail
        expr: "sum by (cluster, group) (rate(quarry_raft_proposals_failed_total[5m])) > 0.1"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Proposals to group {{ $labels.group }} of {{ $labels.cluster }} fail"
          description: "Callers receive Indeterminate and must check the outcome before retrying."
          runbook_url: docs/operate/alerts.md#quarryproposalsfail
      - alert: QuarryLeadersSkewed
        expr: "max by (cluster) (quarry:groups_led) - min by (cluster) (quarry:groups_led) > 3"
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "Leaders of {{ $labels.cluster }} are unevenly spread over its meta nodes"
          description: "One meta node leads {{ $value }} groups more than another."
          runbook_url: docs/operate/alerts.md#quarryleadersskewed
      - alert: QuarryNoSpace
        expr: "sum by (cluster, resource) (rate(quarry_rpc_refusals_total{kind=\"no_space\"}[5m])) > 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} refuses writes for lack of {{ $labels.resource }}"
          description: "{{ $value | humanize }} refusals per second."
          runbook_url: docs/operate/alerts.md#quarrynospace
      - alert: QuarryTooManyRequests
        expr: "sum by (cluster, instance, resource) (rate(quarry_rpc_refusals_total{kind=\"too_many_requests\"}[5m])) > 1"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses calls at a limit: {{ $labels.resource }}"
          description: "{{ $value | humanize }} refusals per second; the limits are in [limits] of its configuration."
          runbook_url: docs/operate/alerts.md#quarrytoomanyrequests
      - alert: QuarryEvictionsHigh
        expr: "sum by (cluster) (increase(quarry_meta_evicted_bytes_total[1h])) > sum by (cluster) (quarry_meta_space_bytes{state=\"committed\"}) > 0"
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} evicts its entire contents within an hour"
          description: "Values are evicted before most reads arrive: the cluster has too little memory for this load."
          runbook_url: docs/operate/alerts.md#quarryevictionshigh
      - alert: QuarryUntrustedCallers
        expr: "sum by (cluster, instance) (increase(quarry_rpc_refusals_total{kind=\"untrusted\"}[10m])) > 0 or sum by (cluster, instance) (increase(quarry_tls_handshakes_refused_total{reason=~\"certificate|expired|other_root|revoked\"}[10m])) > 0"
        labels: { severity: warning }
        annotations:
          summary: "A peer connects to {{ $labels.instance }} with an invalid certificate"
          description: "The certificate is revoked, expired or from another root. Look for a node with an old key or an intruder."
          runbook_url: docs/operate/alerts.md#quarryuntrustedcallers
      - alert: QuarryCertificateExpires
        expr: "quarry_tls_certificate_expiry_time_seconds - time() < 14 * 86400"
        labels: { severity: warning }
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} expires within 14 days, or has expired"
          description: "After the expiry, new connections to and from this node fail."
          runbook_url: docs/operate/alerts.md#quarrycertificateexpires
      - alert: QuarryCredentialsRejected
        expr: "quarry_tls_credentials_rejected == 1"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use its credentials file"
          description: "The node keeps its old credentials and would not start again."
          runbook_url: docs/operate/alerts.md#quarrycredentialsrejected
      - alert: QuarryDamagedCopies
        expr: "sum by (cluster, shard) (increase(quarry_meta_damaged_copies_total[1h])) > 0"
        labels: { severity: critical }
        annotations:
          summary: "Copies of shard {{ $labels.shard }} of {{ $labels.cluster }} were damaged"
          description: "{{ $value | humanize }} copies failed their check within an hour: memory or a NIC is failing."
          runbook_url: docs/operate/alerts.md#quarrydamagedcopies
      - alert: QuarryDurableValuesLost
        expr: "sum by (cluster) (max by (cluster, shard) (quarry_meta_durable_values{state=\"lost\"})) > 0"
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} durable values of {{ $labels.cluster }} are lost"
          description: "No journal has a copy."
          runbook_url: docs/operate/alerts.md#quarrydurablevalueslost
      - alert: QuarryDurableValuesWaiting
        expr: "sum by (cluster) (max by (cluster, shard) (quarry_meta_durable_values{state=\"waiting\"})) > 0"
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} durable values of {{ $labels.cluster }} cannot be read"
          description: "All holders of some values are down or recovering."
          runbook_url: docs/operate/alerts.md#quarrydurablevalueswaiting
      - alert: QuarryDurableValuesUnderReplicated
        expr: "max by (cluster, shard) (quarry_meta_durable_values{state=\"under_replicated\"}) > 256 * max by (cluster, shard) (quarry_meta_grants_live)"
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} durable values in shard {{ $labels.shard }} of {{ $labels.cluster }} have too few copies"
          description: "Repair has not caught up for 30 minutes: it lacks a target, or repair.rate is too low."
          runbook_url: docs/operate/alerts.md#quarrydurablevaluesunderreplicated
      - alert: QuarryHistoryLost
        expr: "max by (cluster, shard) (quarry_meta_history_witnesses) > 0"
        labels: { severity: critical }
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.cluster }} has lost acknowledged changes"
          description: "The meta nodes' folders were rolled back. Put the current ones back, or accept the loss."
          runbook_url: docs/operate/alerts.md#quarryhistorylost
      - alert: QuarryOrphans
        expr: "sum by (cluster) (max by (cluster, shard) (quarry_meta_orphans)) > 0"
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} has {{ $value }} orphans"
          description: "A restore left values that are neither served nor repaired."
          runbook_url: docs/operate/alerts.md#quarryorphans
      - alert: QuarryJournalFailed
        expr: "quarry_datanode_journal_state{state=\"failed\"} == 1"
        labels: { severity: critical }
        annotations:
          summary: "The journal of {{ $labels.instance }} has failed"
          description: "A write or sync failed. The node accepts no durable values until it restarts."
          runbook_url: docs/operate/alerts.md#quarryjournalfailed
      - alert: QuarryJournalSlow
        expr: "quarry_datanode_journal_state{state=\"slow\"} == 1"
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The journal of {{ $labels.instance }} is slow"
          description: "Syncs have been slow for 10 minutes, so grants avoid the node."
          runbook_url: docs/operate/alerts.md#quarryjournalslow
      - alert: QuarryJournalNearlyFull
        expr: "sum by (cluster, instance) (quarry_datanode_journal_bytes{kind=~\"free|reserved\"}) < 0.1 * sum by (cluster, instance) (quarry_datanode_journal_bytes{kind=\"capacity\"}) unless on (cluster, instance) quarry_datanode_journal_state{state=\"failed\"} == 1"
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The journal of {{ $labels.instance }} is nearly full"
          description: "Less than 10% of the journal is left for new values and repairs."
          runbook_url: docs/operate/alerts.md#quarryjournalnearlyfull
      - alert: QuarryJournalDamaged
        expr: "quarry_datanode_journal_damaged_records_total > 0"
        labels: { severity: warning }
        annotations:
          summary: "The journal of {{ $labels.instance }} has found {{ $value }} damaged records"
          description: "The disk returned wrong data. The alert lasts until the node restarts."
          runbook_url: docs/operate/alerts.md#quarryjournaldamaged
      - alert: QuarryUploadsBehind
        expr: "max by (cluster) (quarry_objects_oldest_due_seconds) > 3600"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "An object of {{ $labels.cluster }} has awaited its upload for {{ $value | humanizeDuration }}"
          description: "The origin is unavailable, or writers outpace the uploads."
          runbook_url: docs/operate/alerts.md#quarryuploadsbehind
      - alert: QuarryUploadsFailed
        expr: "sum by (cluster) (max by (cluster, shard) (quarry_objects_stored{state=\"failed\"})) > 0"
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} objects of {{ $labels.cluster }} cannot be uploaded"
          description: "The origin refuses them, or a page is lost."
          runbook_url: docs/operate/alerts.md#quarryuploadsfailed
      - alert: QuarryObjectsInConflict
        expr: "sum by (cluster) (max by (cluster, shard) (quarry_objects_stored{state=\"conflict\"})) > 0"
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} objects of {{ $labels.cluster }} conflict with their origin"
          description: "The origin has other objects of these names, so these are not uploaded."
          runbook_url: docs/operate/alerts.md#quarryobjectsinconflict
      - alert: QuarryObjectsExpired
        expr: "sum by (cluster) (max by (cluster, shard) (quarry_objects_stored{state=\"expired\"})) > 0"
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} objects of {{ $labels.cluster }} expired before their upload"
          description: "Their holds ended, and their bytes are gone."
          runbook_url: docs/operate/alerts.md#quarryobjectsexpired
      - alert: QuarryDeletesPending
        expr: "max by (cluster) (quarry_objects_oldest_tombstone_seconds) > 7200"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A delete of {{ $labels.cluster }} has been pending for {{ $value | humanizeDuration }}"
          description: "The origin may still hold the object, and its key cannot be used again."
          runbook_url: docs/operate/alerts.md#quarrydeletespending
      - alert: QuarryWeightsLost
        expr: "max by (cluster, namespace, model) (quarry_meta_weights_lost) > 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The current version of {{ $labels.namespace }}/{{ $labels.model }}, or a tagged one, is lost"
          description: "No server can load it."
          runbook_url: docs/operate/alerts.md#quarryweightslost
      - alert: QuarryWeightsRefused
        expr: "max by (cluster, namespace, model) (quarry_meta_weights_servers{state=\"refusing\"}) > 0"
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} servers of {{ $labels.namespace }}/{{ $labels.model }} refuse their next version"
          description: "They keep an older one."
          runbook_url: docs/operate/alerts.md#quarryweightsrefused
      - alert: QuarryWeightsLagging
        expr: "max by (cluster, namespace, model) (quarry_meta_weights_servers{state=\"lagging\"}) > 0"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} servers of {{ $labels.namespace }}/{{ $labels.model }} do not switch"
          description: "They answer with an older version."
          runbook_url: docs/operate/alerts.md#quarryweightslagging
      - alert: QuarryWeightsServersSilent
        expr: "max by (cluster, namespace, model) (quarry_meta_weights_servers{state=\"silent\"}) > 0"
        for: 2m
        labels: { severity: info }
        annotations:
          summary: "{{ $value }} servers of {{ $labels.namespace }}/{{ $labels.model }} have stopped reporting"
          description: "They have died, hang, or cannot reach the cluster."
          runbook_url: docs/operate/alerts.md#quarryweightsserverssilent
      - alert: QuarryPartlyEncrypted
        expr: "quarry_encryption_data_keys == 0 and on (cluster) quarry_encryption_data_keys > 0"
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} writes plain files"
          description: "Other nodes of {{ $labels.cluster }} encrypt theirs."
          runbook_url: docs/operate/alerts.md#quarrypartlyencrypted
      - alert: QuarryRewritingStalled
        expr: "sum without (key) (delta(quarry_encryption_bytes{key!=\"current\"}[30m])) >= 0 and (quarry_encryption_data_keys > 1 or (quarry_encryption_data_keys > 0 and ignoring (key) quarry_encryption_bytes{key=\"plain\"} > 0))"
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not finish rewriting its files"
          description: "Plain bytes or older data keys remain."
          runbook_url: docs/operate/alerts.md#quarryrewritingstalled
      - alert: QuarryRestarts
        expr: "changes(quarry_process_start_time_seconds[1h]) > 2"
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times within an hour"
          description: "Check its log for the cause."
          runbook_url: docs/operate/alerts.md#quarryrestarts
      - alert: QuarryFabricDeadlines
        expr: "sum by (cluster, instance) (rate(quarry_fabric_endpoints_deadline_closed_total[5m])) > 0.1"
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Fabric operations of {{ $labels.instance }} do not complete"
          description: "Endpoints are closed because their peers take longer than the deadline."
          runbook_url: docs/operate/alerts.md#quarryfabricdeadlines
      - alert: QuarryVersionsMixed
        expr: "count by (cluster) (count by (cluster, version) (quarry_build_info)) > 1"
        for: 2h
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.cluster }} runs {{ $value }} versions"
          description: "A rolling update is incomplete."
          runbook_url: docs/operate/alerts.md#quarryversionsmixed
