# promtool test rules rules_test.yml
rule_files: [rules.yml]
evaluation_interval: 15s
group_eval_order: [quarry.recording, quarry.alerts]

tests:
  - name: a leaderless group alerts until it elects a leader
    interval: 15s
    input_series:
      - series: 'quarry_raft_is_leader{cluster="a", instance="m1", group="1"}'
        values: "1x4 0x20"
      - series: 'quarry_raft_is_leader{cluster="a", instance="m2", group="1"}'
        values: "0x12 1x12"
      - series: 'quarry_raft_is_leader{cluster="a", instance="m1", group="0"}'
        values: "1x24"
    alert_rule_test:
      - { eval_time: 1m, alertname: QuarryGroupWithoutLeader }
      - eval_time: 2m
        alertname: QuarryGroupWithoutLeader
        exp_alerts:
          - exp_labels: { severity: critical, cluster: a, group: "1" }
            exp_annotations:
              summary: Group 1 of a has no leader
              description: Writes to the group fail, and so do reads that need a new lease.
              runbook_url: docs/operate/alerts.md#quarrygroupwithoutleader
      - { eval_time: 4m, alertname: QuarryGroupWithoutLeader }

  - name: the majority is at risk with two of three meta nodes and lost with one
    interval: 15s
    input_series:
      - series: 'up{cluster="a", job="quarry-meta", instance="m1"}'
        values: "1x60"
      - series: 'up{cluster="a", job="quarry-meta", instance="m2"}'
        values: "1x30 0x30"
      - series: 'up{cluster="a", job="quarry-meta", instance="m3"}'
        values: "1x10 0x50"
      - series: 'up{cluster="whole", job="quarry-meta", instance="w1"}'
        values: "1x60"
      - series: 'up{cluster="lone", job="quarry-meta", instance="l1"}'
        values: "1x60"
    alert_rule_test:
      - { eval_time: 2m, alertname: QuarryQuorumAtRisk }
      - eval_time: 6m
        alertname: QuarryQuorumAtRisk
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a }
            exp_annotations:
              summary: a loses its majority if one more meta node fails
              description: 2 meta nodes are up, which is the smallest majority.
              runbook_url: docs/operate/alerts.md#quarryquorumatrisk
      - { eval_time: 6m, alertname: QuarryQuorumLost }
      - eval_time: 10m
        alertname: QuarryQuorumLost
        exp_alerts:
          - exp_labels: { severity: critical, cluster: a }
            exp_annotations:
              summary: a has no majority of meta nodes
              description: Only 1 meta nodes are up.
              runbook_url: docs/operate/alerts.md#quarryquorumlost

  - name: the majority counts voters that are not scrape targets
    interval: 15s
    input_series:
      # Pods without an address are not targets, so they appear only in the voter count.
      - series: 'up{cluster="pods", job="quarry-meta", instance="p1"}'
        values: "1x60"
      - series: 'quarry_meta_voters{cluster="pods", job="quarry-meta", instance="p1"}'
        values: "3x60"
      - series: 'up{cluster="pods", job="quarry-meta", instance="p2"}'
        values: "1x20 stale"
      - series: 'quarry_meta_voters{cluster="pods", job="quarry-meta", instance="p2"}'
        values: "3x20 stale"
      # All meta nodes and their targets disappear.
      - series: 'up{cluster="gone", job="quarry-meta", instance="g1"}'
        values: "1x20 stale"
      - series: 'quarry_meta_voters{cluster="gone", job="quarry-meta", instance="g1"}'
        values: "1x20 stale"
      # A learner and one of three voters are up.
      - series: 'up{cluster="learner", job="quarry-meta", instance="l1"}'
        values: "1x60"
      - series: 'quarry_meta_voters{cluster="learner", job="quarry-meta", instance="l1"}'
        values: "3x60"
      - series: 'up{cluster="learner", job="quarry-meta", instance="l4"}'
        values: "1x60"
      - series: 'quarry_meta_voters{cluster="learner", job="quarry-meta", instance="l4"}'
        values: "0x60"
      # A cluster before its bootstrap, and one where only the first node is new enough to export the voter count.
      - series: 'up{cluster="new", job="quarry-meta", instance="n1"}'
        values: "1x60"
      - series: 'quarry_meta_voters{cluster="new", job="quarry-meta", instance="n1"}'
        values: "0x60"
      - series: 'up{cluster="mixed", job="quarry-meta", instance="m1"}'
        values: "1x60"
      - series: 'quarry_meta_voters{cluster="mixed", job="quarry-meta", instance="m1"}'
        values: "3x60"
      - series: 'up{cluster="mixed", job="quarry-meta", instance="m2"}'
        values: "1x60"
      - series: 'up{cluster="mixed", job="quarry-meta", instance="m3"}'
        values: "1x60"
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="QuarryQuorumAtRisk", cluster="pods"}', value: 1 }
          - { labels: '{alertname="QuarryQuorumLost", cluster="learner"}', value: 1 }
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="QuarryQuorumLost", cluster="pods"}', value: 1 }
          - { labels: '{alertname="QuarryQuorumLost", cluster="gone"}', value: 1 }
          - { labels: '{alertname="QuarryQuorumLost", cluster="learner"}', value: 1 }

  - name: missing meta node targets alert
    interval: 15s
    input_series:
      - series: 'up{cluster="a", job="quarry-datanode", instance="d1"}'
        values: "1x60"
    alert_rule_test:
      - { eval_time: 1m, alertname: QuarryMetaAbsent }
      - eval_time: 3m
        alertname: QuarryMetaAbsent
        exp_alerts:
          - exp_labels: { severity: critical, job: quarry-meta }
            exp_annotations:
              summary: Prometheus has no meta node target
              description: "The job quarry-meta has no series: all meta nodes are gone, or service discovery is failing."
              runbook_url: docs/operate/alerts.md#quarrymetaabsent

  - name: a slow disk and a lagging follower alert only for the affected node
    interval: 15s
    input_series:
      - series: 'quarry_raft_fsync_duration_seconds_bucket{cluster="a", instance="m1", le="0.02"}'
        values: "0x80"
      - series: 'quarry_raft_fsync_duration_seconds_bucket{cluster="a", instance="m1", le="0.1"}'
        values: "0+10x80"
      - series: 'quarry_raft_fsync_duration_seconds_bucket{cluster="a", instance="m1", le="+Inf"}'
        values: "0+10x80"
      - series: 'quarry_raft_fsync_duration_seconds_bucket{cluster="a", instance="m2", le="0.02"}'
        values: "0+10x80"
      - series: 'quarry_raft_fsync_duration_seconds_bucket{cluster="a", instance="m2", le="0.1"}'
        values: "0+10x80"
      - series: 'quarry_raft_fsync_duration_seconds_bucket{cluster="a", instance="m2", le="+Inf"}'
        values: "0+10x80"
      - series: 'quarry_raft_commit_index{cluster="a", instance="m1", group="1"}'
        values: "0+1000x80"
      - series: 'quarry_raft_commit_index{cluster="a", instance="m2", group="1"}'
        values: "0x80"
      - series: 'quarry_raft_applied_index{cluster="a", instance="m1", group="1"}'
        values: "0+1000x80"
      - series: 'quarry_raft_applied_index{cluster="a", instance="m2", group="1"}'
        values: "0x80"
    promql_expr_test:
      - expr: quarry:raft_lag_entries
        eval_time: 1m
        exp_samples:
          - { labels: 'quarry:raft_lag_entries{cluster="a", instance="m1", group="1"}', value: 0 }
          - { labels: 'quarry:raft_lag_entries{cluster="a", instance="m2", group="1"}', value: 4000 }
    alert_rule_test:
      - eval_time: 15m
        alertname: QuarryFsyncSlow
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, instance: m1 }
            exp_annotations:
              summary: The disk of m1 takes 99.2ms to sync the log (p99)
              description: Every commit waits for a sync. Syncs longer than the election timeout cause leader changes.
              runbook_url: docs/operate/alerts.md#quarryfsyncslow
      - eval_time: 5m
        alertname: QuarryFollowerLags
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, instance: m2, group: "1" }
            exp_annotations:
              summary: m2 is 20000 entries behind in group 1
              description: The follower must catch up before it can take over as leader.
              runbook_url: docs/operate/alerts.md#quarryfollowerlags

  - name: a failed path alerts once, and only if it lasts
    interval: 15s
    input_series:
      - series: 'quarry_meta_failed_paths{cluster="a", instance="m1", fault="no_data"}'
        values: "0x3 8x40"
      - series: 'quarry_meta_failed_paths{cluster="a", instance="m2", fault="no_data"}'
        values: "0x3 7x40"
      - series: 'quarry_meta_failed_paths{cluster="a", instance="m1", fault="slow"}'
        values: "0x12 1x30"
    alert_rule_test:
      - eval_time: 4m
        alertname: QuarryPathFailed
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, fault: no_data }
            exp_annotations:
              summary: 8 paths to nodes of a have the fault no_data
              description: Clients cannot read values that only such a data node holds, or use the groups that such a meta node leads.
              runbook_url: docs/operate/alerts.md#quarrypathfailed

  - name: a wrong clock alerts with its machine
    interval: 15s
    input_series:
      - series: 'quarry_meta_impaired{cluster="a", instance="m1", cause="clock"}'
        values: "0x10"
      - series: 'quarry_meta_impaired{cluster="a", instance="m2", cause="clock"}'
        values: "1x10"
    alert_rule_test:
      - eval_time: 2m
        alertname: QuarryMetaImpaired
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, instance: m2, cause: clock }
            exp_annotations:
              summary: m2 has a fault of its clock
              description: The node gives up its leaderships while the fault lasts. A lack of space stops writes instead.
              runbook_url: docs/operate/alerts.md#quarrymetaimpaired

  - name: a failed rail and a bad disk tier alert
    interval: 15s
    input_series:
      - series: 'quarry_datanode_rail_up{cluster="a", instance="d1", address="10.1.2.101"}'
        values: "0x40"
      - series: 'quarry_datanode_rails_missing{cluster="a", instance="d1"}'
        values: "1x40"
      - series: 'quarry_datanode_disk_working{cluster="a", instance="d1"}'
        values: "0x40"
    alert_rule_test:
      - eval_time: 6m
        alertname: QuarryRailMissing
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, instance: d1 }
            exp_annotations:
              summary: d1 has started without 1 of its rails
              description: The node uses its other rails, and takes these as soon as they have an address.
              runbook_url: docs/operate/alerts.md#quarryrailmissing
      - eval_time: 6m
        alertname: QuarryRailDown
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, instance: d1, address: 10.1.2.101 }
            exp_annotations:
              summary: The rail 10.1.2.101 of d1 has failed
              description: Clients use the node's other rails, if it has any.
              runbook_url: docs/operate/alerts.md#quarryraildown
      - eval_time: 6m
        alertname: QuarryDiskTierFails
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, instance: d1 }
            exp_annotations:
              summary: The disk tier of d1 is slow, full, failed or foreign
              description: Values on that disk miss. Puts are not affected.
              runbook_url: docs/operate/alerts.md#quarrydisktierfails

  - name: full memory, damage, a dead data node and an untrusted caller each alert once
    interval: 15s
    input_series:
      - series: 'quarry_rpc_refusals_total{cluster="a", instance="m1", kind="no_space", resource="memory"}'
        values: "0+15x80"
      - series: 'quarry_rpc_refusals_total{cluster="a", instance="m1", kind="not_leader", resource=""}'
        values: "0+15x80"
      - series: 'quarry_rpc_refusals_total{cluster="a", instance="m2", kind="untrusted", resource=""}'
        values: "0x8 1x72"
      - series: 'quarry_tls_handshakes_refused_total{cluster="a", instance="m2", reason="expired"}'
        values: "0x80"
      - series: 'quarry_meta_damaged_copies_total{cluster="a", instance="m1", shard="1"}'
        values: "0x8 1x72"
      - series: 'quarry_meta_data_nodes{cluster="a", instance="m1", state="dead"}'
        values: "0x8 1x72"
      - series: 'quarry_meta_data_nodes{cluster="a", instance="m2", state="dead"}'
        values: "0x8 1x72"
    alert_rule_test:
      - eval_time: 6m
        alertname: QuarryNoSpace
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, resource: memory }
            exp_annotations:
              summary: a refuses writes for lack of memory
              description: 1 refusals per second.
              runbook_url: docs/operate/alerts.md#quarrynospace
      - { eval_time: 1m, alertname: QuarryDamagedCopies }
      - eval_time: 5m
        alertname: QuarryDataNodeDead
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a }
            exp_annotations:
              summary: 1 data nodes of a are declared dead
              description: Their copies in memory are dropped; cache values with no other copy are lost.
              runbook_url: docs/operate/alerts.md#quarrydatanodedead
      - eval_time: 3m
        alertname: QuarryUntrustedCallers
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, instance: m2 }
            exp_annotations:
              summary: A peer connects to m2 with an invalid certificate
              description: "The certificate is revoked, expired or from another root. Look for a node with an old key or an intruder."
              runbook_url: docs/operate/alerts.md#quarryuntrustedcallers
      - { eval_time: 20m, alertname: QuarryUntrustedCallers }
    promql_expr_test:
      - expr: count(ALERTS{alertname="QuarryDamagedCopies", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: "{}", value: 1 }]

  - name: an unready process and a nearly full disk alert
    interval: 15s
    input_series:
      - series: 'quarry_process_ready{cluster="a", instance="m1"}'
        values: "1x4 0x40"
      - series: 'quarry_process_ready{cluster="a", instance="m2"}'
        values: "1x44"
      - series: 'quarry_process_disk_available_bytes{cluster="a", instance="m1"}'
        values: "5x44"
      - series: 'quarry_process_disk_available_bytes{cluster="a", instance="m2"}'
        values: "50x44"
      - series: 'quarry_process_disk_bytes{cluster="a", instance="m1"}'
        values: "100x44"
      - series: 'quarry_process_disk_bytes{cluster="a", instance="m2"}'
        values: "100x44"
    alert_rule_test:
      - { eval_time: 2m, alertname: QuarryNotReady }
      - eval_time: 10m
        alertname: QuarryNotReady
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, instance: m1 }
            exp_annotations:
              summary: m1 is running but not ready
              description: Its /readyz endpoint gives the reason.
              runbook_url: docs/operate/alerts.md#quarrynotready
      - eval_time: 10m
        alertname: QuarryDiskNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, instance: m1 }
            exp_annotations:
              summary: The disk of m1 has only 5% free
              description: A meta node that cannot write its log shuts down.
              runbook_url: docs/operate/alerts.md#quarrydisknearlyfull

  - name: heavy eviction, frequent restarts and skewed leaders alert
    interval: 1m
    input_series:
      - series: 'up{cluster="a", job="quarry-meta", instance="m1"}'
        values: "1x120"
      - series: 'quarry_meta_evicted_bytes_total{cluster="a", instance="m1", shard="1"}'
        values: "0+100x120"
      - series: 'quarry_meta_space_bytes{cluster="a", instance="m1", shard="1", state="committed"}'
        values: "1000x120"
      - series: 'quarry_meta_evicted_bytes_total{cluster="b", instance="m1", shard="1"}'
        values: "0+1x120"
      - series: 'quarry_meta_space_bytes{cluster="b", instance="m1", shard="1", state="committed"}'
        values: "1000x120"
      - series: 'quarry_process_start_time_seconds{cluster="a", instance="d1"}'
        values: "10x5 20x5 30x5 40x60"
      - series: 'quarry_raft_is_leader{cluster="a", instance="m1", group="0"}'
        values: "1x120"
      - series: 'quarry_raft_is_leader{cluster="a", instance="m1", group="1"}'
        values: "1x120"
      - series: 'quarry_raft_is_leader{cluster="a", instance="m1", group="2"}'
        values: "1x120"
      - series: 'quarry_raft_is_leader{cluster="a", instance="m1", group="3"}'
        values: "1x120"
      - series: 'quarry_raft_is_leader{cluster="a", instance="m2", group="0"}'
        values: "0x120"
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="QuarryRestarts", cluster="a"}', value: 1 }
          - { labels: '{alertname="QuarryLeadersSkewed", cluster="a"}', value: 1 }
          - { labels: '{alertname="QuarryEvictionsHigh", cluster="a"}', value: 1 }

  - name: a certificate alerts from 14 days before its expiry until it is renewed, a rejected file until it is replaced
    interval: 1m
    input_series:
      # Expires at 14 days and 5 minutes; renewed after 10 minutes.
      - series: 'quarry_tls_certificate_expiry_time_seconds{cluster="a", instance="m1"}'
        values: "1209900x10 31536000x5"
      - series: 'quarry_tls_credentials_rejected{cluster="a", instance="m1"}'
        values: "1x10 0x5"
    alert_rule_test:
      - { eval_time: 4m, alertname: QuarryCertificateExpires }
      - { eval_time: 4m, alertname: QuarryCredentialsRejected }
      - eval_time: 6m
        alertname: QuarryCertificateExpires
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, instance: m1 }
            exp_annotations:
              summary: The TLS certificate of m1 expires within 14 days, or has expired
              description: After the expiry, new connections to and from this node fail.
              runbook_url: docs/operate/alerts.md#quarrycertificateexpires
      - eval_time: 6m
        alertname: QuarryCredentialsRejected
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, instance: m1 }
            exp_annotations:
              summary: m1 cannot use its credentials file
              description: The node keeps its old credentials and would not start again.
              runbook_url: docs/operate/alerts.md#quarrycredentialsrejected
      - { eval_time: 12m, alertname: QuarryCertificateExpires }
      - { eval_time: 12m, alertname: QuarryCredentialsRejected }

  - name: durable values and journals alert in cluster a, but not for the writes in flight of cluster b
    interval: 1m
    input_series:
      - { series: 'quarry_meta_durable_values{cluster="a", shard="1", state="lost"}', values: 2x70 }
      - { series: 'quarry_meta_durable_values{cluster="a", shard="1", state="waiting"}', values: 2x70 }
      - { series: 'quarry_meta_durable_values{cluster="a", shard="1", state="under_replicated"}', values: 2x70 }
      - { series: 'quarry_meta_grants_live{cluster="a", shard="1"}', values: 0x70 }
      - { series: 'quarry_meta_history_witnesses{cluster="a", shard="1"}', values: 2x70 }
      - { series: 'quarry_meta_orphans{cluster="a", shard="1"}', values: 2x70 }
      - { series: 'quarry_datanode_journal_state{cluster="a", instance="d1", state="failed"}', values: 1x70 }
      - { series: 'quarry_datanode_journal_state{cluster="a", instance="d2", state="slow"}', values: 1x70 }
      - { series: 'quarry_datanode_journal_damaged_records_total{cluster="a", instance="d2"}', values: 2x70 }
      - { series: 'quarry_datanode_journal_bytes{cluster="a", instance="d2", kind="capacity"}', values: 100x70 }
      - { series: 'quarry_datanode_journal_bytes{cluster="a", instance="d2", kind="free"}', values: 5x70 }
      - { series: 'quarry_datanode_journal_bytes{cluster="b", instance="d2", kind="capacity"}', values: 100x70 }
      - { series: 'quarry_datanode_journal_bytes{cluster="b", instance="d2", kind="free"}', values: 5x70 }
      - { series: 'quarry_datanode_journal_bytes{cluster="b", instance="d2", kind="reserved"}', values: 50x70 }
      - { series: 'quarry_meta_durable_values{cluster="b", shard="1", state="under_replicated"}', values: 20x70 }
      - { series: 'quarry_meta_grants_live{cluster="b", shard="1"}', values: 1x70 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertstate="firing", alertname=~"Quarry(Durable|History|Journal|Orphans).*"})
        eval_time: 65m
        exp_samples: [{ labels: '{cluster="a"}', value: 9 }]

  - name: objects alert in cluster a until they are dealt with, but not for the ordinary backlog of cluster b
    interval: 1m
    input_series:
      - { series: 'quarry_objects_stored{cluster="a", shard="1", state="failed"}', values: 2x20 0x10 }
      - { series: 'quarry_objects_stored{cluster="a", shard="1", state="conflict"}', values: 2x20 0x10 }
      - { series: 'quarry_objects_stored{cluster="a", shard="1", state="expired"}', values: 2x20 0x10 }
      - { series: 'quarry_objects_oldest_due_seconds{cluster="a", shard="1"}', values: 3600+60x20 0x10 }
      - { series: 'quarry_objects_oldest_tombstone_seconds{cluster="a", shard="1"}', values: 7200+60x20 0x10 }
      - { series: 'quarry_objects_stored{cluster="b", shard="1", state="pending"}', values: 500x30 }
      - { series: 'quarry_objects_stored{cluster="b", shard="1", state="manual"}', values: 500x30 }
      - { series: 'quarry_objects_oldest_due_seconds{cluster="b", shard="1"}', values: 600x30 }
      # An unanswered request delays a delete by half an hour.
      - { series: 'quarry_objects_oldest_tombstone_seconds{cluster="b", shard="1"}', values: 0+60x30 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing", alertname!="QuarryMetaAbsent"})
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="QuarryUploadsBehind", cluster="a"}', value: 1 }
          - { labels: '{alertname="QuarryUploadsFailed", cluster="a"}', value: 1 }
          - { labels: '{alertname="QuarryObjectsInConflict", cluster="a"}', value: 1 }
          - { labels: '{alertname="QuarryObjectsExpired", cluster="a"}', value: 1 }
          - { labels: '{alertname="QuarryDeletesPending", cluster="a"}', value: 1 }
      - expr: ALERTS{alertname=~"Quarry(Uploads|Objects|Deletes).*"}
        eval_time: 30m
        exp_samples: []

  - name: alerts about the weights of one model, also across a failover, but not for the short lag of another
    interval: 1m
    input_series:
      - { series: 'quarry_meta_weights_lost{cluster="a", instance="1", namespace="m", model="bad"}', values: 1x8 stale }
      - { series: 'quarry_meta_weights_lost{cluster="a", instance="2", namespace="m", model="bad"}', values: _x9 1x2 }
      - { series: 'quarry_meta_weights_servers{cluster="a", namespace="m", model="bad", state="refusing"}', values: 1x10 }
      - { series: 'quarry_meta_weights_servers{cluster="a", namespace="m", model="bad", state="lagging"}', values: 1x10 }
      - { series: 'quarry_meta_weights_servers{cluster="a", namespace="m", model="bad", state="silent"}', values: 1x10 }
      - { series: 'quarry_meta_weights_lost{cluster="a", namespace="m", model="good"}', values: 0x10 }
      - { series: 'quarry_meta_weights_servers{cluster="a", namespace="m", model="good", state="serving"}', values: 2x10 }
      - { series: 'quarry_meta_weights_servers{cluster="a", namespace="m", model="good", state="lagging"}', values: 0x7 1x2 }
    promql_expr_test:
      - expr: count by (alertname, model) (ALERTS{alertstate="firing", alertname!="QuarryMetaAbsent"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="QuarryWeightsLost", model="bad"}', value: 1 }
          - { labels: '{alertname="QuarryWeightsRefused", model="bad"}', value: 1 }
          - { labels: '{alertname="QuarryWeightsLagging", model="bad"}', value: 1 }
          - { labels: '{alertname="QuarryWeightsServersSilent", model="bad"}', value: 1 }

  - name: encryption alerts in cluster a, but not for the progress of cluster b or for the plain cluster c
    interval: 5m
    input_series:
      - { series: 'quarry_encryption_data_keys{cluster="a", instance="off"}', values: 0x30 }
      - { series: 'quarry_encryption_data_keys{cluster="a", instance="older"}', values: 2x30 }
      - { series: 'quarry_encryption_bytes{cluster="a", instance="older", key="older"}', values: 9x30 }
      - { series: 'quarry_encryption_data_keys{cluster="a", instance="plain"}', values: 1x30 }
      - { series: 'quarry_encryption_bytes{cluster="a", instance="plain", key="plain"}', values: 9x30 }
      - { series: 'quarry_encryption_data_keys{cluster="b", instance="busy"}', values: 2x30 }
      - { series: 'quarry_encryption_bytes{cluster="b", instance="busy", key="older"}', values: 90-1x30 }
      - { series: 'quarry_encryption_data_keys{cluster="b", instance="done"}', values: 1x30 }
      - { series: 'quarry_encryption_bytes{cluster="b", instance="done", key="plain"}', values: 0x30 }
      - { series: 'quarry_encryption_data_keys{cluster="c", instance="off"}', values: 0x30 }
      - { series: 'quarry_encryption_bytes{cluster="c", instance="off", key="plain"}', values: 9x30 }
    promql_expr_test:
      - expr: count by (alertname, cluster, instance) (ALERTS{alertstate="firing", alertname!="QuarryMetaAbsent"})
        eval_time: 140m
        exp_samples:
          - { labels: '{alertname="QuarryPartlyEncrypted", cluster="a", instance="off"}', value: 1 }
          - { labels: '{alertname="QuarryRewritingStalled", cluster="a", instance="older"}', value: 1 }
          - { labels: '{alertname="QuarryRewritingStalled", cluster="a", instance="plain"}', value: 1 }
