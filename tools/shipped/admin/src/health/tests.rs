use crate::{
    health::*,
    tests::{addresses, gone, reply},
};

#[test]
fn health_distinguishes_healthy_degraded_and_leaderless_clusters() {
    let healthy = [Ok(reply(1, "leader", 3, 1)), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "follower", 3, 1))];
    assert_eq!(Health::judge(&addresses(), &healthy), Health { state: State::Healthy, problems: Vec::new() });
    let one_gone = [gone(), Ok(reply(2, "leader", 4, 2)), Ok(reply(3, "follower", 4, 2))];
    assert_eq!(Health::judge(&addresses(), &one_gone).state, State::Degraded);
    let old_leader = [gone(), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "candidate", 4, 0))];
    assert_eq!(Health::judge(&addresses(), &old_leader).state, State::Unavailable);
    let isolated = [gone(), Ok(reply(2, "leader", 4, 2)), gone()];
    assert_eq!(Health::judge(&addresses(), &isolated).state, State::Unavailable);
    assert_eq!(Health::judge(&addresses(), &[gone(), gone(), gone()]).state, State::Unavailable);
}

#[test]
fn a_meta_node_that_is_too_old_for_a_rolling_update_is_named() {
    let old = v1::StatusReply { state_version_read: 11, ..reply(3, "follower", 3, 1) };
    let health = Health::judge(&addresses(), &[Ok(reply(1, "leader", 3, 1)), Ok(reply(2, "follower", 3, 1)), Ok(old)]);
    let problem = "node-3 runs a release that is too old for a rolling update: stop all nodes, and upgrade them";
    assert_eq!(health, Health { state: State::Degraded, problems: vec![problem.to_owned()] });
}

#[test]
fn a_leader_that_all_follow_but_few_answer_cannot_commit() {
    let judged = |lacks_majority, unreached: &[u64]| {
        let mut leader = reply(1, "leader", 3, 1);
        (leader.groups[1].lacks_majority, leader.groups[1].unreached) = (lacks_majority, unreached.to_vec());
        let health =
            Health::judge(&addresses(), &[Ok(leader), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "follower", 3, 1))]);
        (health.state, health.problems[0].clone())
    };
    let problem = "group 1 cannot commit: its leader node-1 reaches no majority";
    assert_eq!(judged(true, &[2, 3]), (State::Unavailable, problem.to_owned()));
    let problem =
        "node-1 gets no answer from node-3: check the route and the firewall between them, and the disk of node-3";
    assert_eq!(judged(false, &[3]), (State::Degraded, problem.to_owned()));
}

#[test]
fn an_impairment_is_named_with_its_node_whether_or_not_that_drains() {
    for draining in [false, true] {
        let impairments = vec!["its clock is wrong".to_owned()];
        let impaired = v1::StatusReply { draining, impairments, ..reply(2, "follower", 3, 1) };
        let mut leader = reply(1, "leader", 3, 1);
        leader.groups[1].unreached = vec![2];
        let health = Health::judge(&addresses(), &[Ok(leader), Ok(impaired), Ok(reply(3, "follower", 3, 1))]);
        let [problem] = &health.problems[..] else { panic!("{health:?}") };
        assert!(problem.starts_with("node-2 at ") && problem.contains("is impaired (its clock is wrong)"), "{problem}");
    }
}

#[test]
fn learners_do_not_count() {
    let with_learner = |mut reply: v1::StatusReply| {
        for group in &mut reply.groups {
            (group.members, group.learners) = (vec![1, 2, 3, 4], vec![4]);
        }
        let meta = |node: u64| v1::MetaInfo { node, address: format!("127.0.0.1:{node}") };
        reply.metas = [1, 2, 3, 4].map(meta).to_vec();
        reply
    };
    let answers = [
        Ok(with_learner(reply(1, "leader", 3, 1))),
        Ok(with_learner(reply(2, "follower", 3, 1))),
        gone(),
        Ok(with_learner(reply(4, "learner", 3, 1))),
    ];
    assert_eq!(Health::judge(&addresses(), &answers).state, State::Degraded, "two of three voters");
    let alone =
        [Ok(with_learner(reply(1, "leader", 3, 1))), gone(), gone(), Ok(with_learner(reply(4, "learner", 3, 1)))];
    assert_eq!(Health::judge(&addresses(), &alone).state, State::Unavailable, "a learner makes no majority");
}

#[test]
fn a_stopped_group_is_degraded_until_it_loses_quorum() {
    let mut stopped = reply(3, "follower", 3, 1);
    stopped.groups[1].role = STOPPED.to_owned();
    let mut other = reply(2, "follower", 3, 1);
    let answers = [Ok(reply(1, "leader", 3, 1)), Ok(other.clone()), Ok(stopped.clone())];
    let health = Health::judge(&addresses(), &answers);
    let problems = vec!["group 1 has stopped on node-3".to_owned()];
    assert_eq!(health, Health { state: State::Degraded, problems });
    other.groups[1].role = STOPPED.to_owned();
    let answers = [Ok(reply(1, "leader", 3, 1)), Ok(other), Ok(stopped)];
    assert_eq!(Health::judge(&addresses(), &answers).state, State::Unavailable);
}

#[test]
fn a_silent_data_node_degrades_a_cluster() {
    let mut leader = reply(1, "leader", 3, 1);
    leader.data_nodes = vec![v1::DataNodeStatus { node: 101, alive: false, ..Default::default() }];
    let answers = [Ok(leader), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "follower", 3, 1))];
    let health = Health::judge(&addresses(), &answers);
    assert_eq!((health.state, health.problems.len()), (State::Degraded, 1));
}

#[test]
fn a_data_node_is_late_only_after_several_missed_heartbeats() {
    let with = |silent_ms: [u64; 2], standing: v1::Standing| {
        let mut leader = reply(1, "leader", 3, 1);
        leader.node_silence_ms = 10_000;
        leader.neediest = Some(v1::Namespace { name: "kv".into(), copies: 2, least: 2, ..Default::default() });
        let node = |(node, silent_ms): (u64, u64)| v1::DataNodeStatus {
            node,
            address: format!("h:{node}"),
            alive: true,
            silent_ms,
            standing: if node == 102 { standing.into() } else { v1::Standing::Serving.into() },
            ..Default::default()
        };
        leader.data_nodes = (101..).zip(silent_ms).map(node).collect();
        let answers = [Ok(leader), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "follower", 3, 1))];
        Health::judge(&addresses(), &answers)
    };
    assert_eq!(with([2_900, 3_000], v1::Standing::Serving).state, State::Healthy);
    let late = with([0, 4_200], v1::Standing::Serving);
    let problems = [
        "data node 102 at h:102 does not answer: silent for 4 s, declared dead after 10 s",
        "values for namespace kv need 2 data nodes, 1 responding: puts fail until enough respond",
    ];
    assert_eq!(late, Health { state: State::Degraded, problems: problems.map(str::to_owned).to_vec() });
    let out = with([0, 4_200], v1::Standing::Decommissioned);
    assert_eq!(out.problems.len(), 1, "a decommissioned node is never late: {out:?}");
    assert_eq!(late_after_ms(&v1::StatusReply { node_silence_ms: 1_000, ..Default::default() }), LATE_MS_MIN);
}

/// The health of a cluster with three healthy meta nodes, these data nodes, and a namespace that needs two.
fn with_data_nodes(nodes: &[(bool, v1::Standing)]) -> Health {
    let mut leader = reply(1, "leader", 3, 1);
    leader.neediest = Some(v1::Namespace { name: "kv".into(), copies: 3, least: 2, ..Default::default() });
    let node = |(node, (alive, standing)): (u64, &(bool, v1::Standing))| v1::DataNodeStatus {
        node,
        alive: *alive,
        standing: (*standing).into(),
        ..Default::default()
    };
    leader.data_nodes = (101..).zip(nodes).map(node).collect();
    let answers = [Ok(leader), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "follower", 3, 1))];
    Health::judge(&addresses(), &answers)
}

#[test]
fn draining_too_many_data_nodes_makes_the_cluster_unavailable() {
    use v1::Standing::{Decommissioned, Draining, Serving};
    assert_eq!(with_data_nodes(&[(true, Serving), (true, Serving)]).state, State::Healthy);
    assert_eq!(with_data_nodes(&[(true, Serving), (true, Serving), (true, Draining)]).state, State::Healthy);
    let out = with_data_nodes(&[(true, Serving), (true, Serving), (false, Decommissioned)]);
    assert_eq!(out, Health { state: State::Healthy, problems: Vec::new() }, "a decommissioned node is ignored");
    let drained = with_data_nodes(&[(true, Draining), (true, Draining)]);
    assert_eq!(drained.state, State::Unavailable);
    assert_eq!(
        drained.problems,
        [
            "no value can be put into namespace kv: it needs 2 data nodes in use, found 0; 2 draining: return them to service with raft-admin node drain --undo"
        ]
    );
    let few = with_data_nodes(&[(true, Serving), (false, Serving), (true, Draining)]);
    assert_eq!(few.state, State::Unavailable);
    assert!(few.problems[0].ends_with("found 1; 1 draining, 1 cannot be used now"), "{few:?}");
    assert_eq!(with_data_nodes(&[]).state, State::Unavailable, "a namespace and no data node");
}

#[test]
fn a_deaf_meta_node_and_a_stopped_data_node_are_named() {
    let mut leader = reply(1, "leader", 3, 1);
    leader.data_nodes.push(v1::DataNodeStatus {
        node: 102,
        address: "h:2".into(),
        stopped: true,
        ..Default::default()
    });
    let deaf = v1::StatusReply { draining: true, unheard: vec![101, 103], ..reply(2, "follower", 3, 1) };
    let health = Health::judge(&addresses(), &[Ok(leader), Ok(deaf), Ok(reply(3, "follower", 3, 1))]);
    let problems = [
        "node-2 at 127.0.0.1:2 cannot hear 2 data nodes (101, 103) that its peers hear: it leads nothing",
        "data node 102 at h:2 was stopped",
    ];
    assert_eq!(health, Health { state: State::Degraded, problems: problems.map(str::to_owned).to_vec() });
}

#[test]
fn an_outage_makes_the_cluster_unavailable_before_the_nodes_are_declared_dead() {
    let after = |silent_ms| {
        let mut leader = reply(1, "leader", 3, 1);
        (leader.node_silence_ms, leader.outage_timeout_ms) = (10_000, 120_000);
        leader.neediest = Some(v1::Namespace { name: "kv".into(), copies: 1, least: 1, ..Default::default() });
        leader.data_nodes[0].silent_ms = silent_ms;
        Health::judge(&addresses(), &[Ok(leader), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "follower", 3, 1))])
    };
    assert_eq!((after(9_000).state, after(11_000).state), (State::Degraded, State::Unavailable));
    assert!(after(11_000).problems[0].ends_with("declared dead after 120 s"), "{:?}", after(11_000));
}

#[test]
fn a_draining_node_reports_its_remaining_leaderships() {
    let drains = |mut it: v1::StatusReply| {
        it.draining = true;
        Ok(it)
    };
    let answers = [drains(reply(1, "leader", 3, 1)), drains(reply(2, "follower", 3, 1)), gone()];
    let health = Health::judge(&addresses(), &answers);
    assert!(health.problems[0].contains("still leads 2 of 2 groups"), "{health:?}");
    assert!(health.problems[1].contains("leads nothing"), "{health:?}");
}

#[test]
fn a_death_that_a_new_leader_has_not_declared_yet_makes_the_cluster_unavailable() {
    let mut leader = reply(1, "leader", 3, 1);
    leader.node_silence_ms = 10_000;
    leader.neediest = Some(v1::Namespace { name: "kv".into(), copies: 1, least: 1, ..Default::default() });
    leader.data_nodes[0].silent_ms = 15_000;
    let answers = [Ok(leader), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "follower", 3, 1))];
    let health = Health::judge(&addresses(), &answers);
    assert_eq!(health.state, State::Unavailable);
    assert!(health.problems[0].ends_with("silent for 15 s, not yet declared dead"), "{health:?}");
    assert!(health.problems[1].ends_with("puts fail until enough respond"), "{health:?}");
}
