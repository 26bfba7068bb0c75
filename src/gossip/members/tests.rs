use shoal_types::UptimeMs as Ms;

use super::*;

fn id(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

fn seen(name: &str, port: u16, boot_id: u64, suspect: bool) -> ActiveMember {
    ActiveMember {
        zone: name.parse().unwrap(),
        node_id: id(name),
        address: SocketAddr::from(([127, 0, 0, 1], port)),
        boot_id,
        suspect,
        is_leaving: false,
    }
}

fn view() -> Members {
    Members::new(
        &Identity::new(
            id("me"),
            SocketAddr::from(([127, 0, 0, 1], 1)),
            UnixMs(0),
            1,
        ),
        Ms(0),
    )
}

fn kinds(changes: Vec<(Change, Member)>) -> Vec<(Change, String)> {
    changes
        .into_iter()
        .map(|(change, member)| (change, member.node_id.to_string()))
        .collect()
}

#[test]
fn view_reports_each_member_lifecycle_change() {
    let mut view = view();
    let mut step =
        |active: Vec<ActiveMember>, now| kinds(view.observe(active, |_| Absence::Dead, now));
    assert_eq!(
        step(vec![seen("a", 2, 5, false)], Ms(1)),
        [(Change::Up, "a".into())]
    );
    assert_eq!(step(vec![seen("a", 2, 5, false)], Ms(2)), []);
    assert_eq!(
        step(vec![seen("a", 2, 5, true)], Ms(3)),
        [(Change::Suspected, "a".into())]
    );
    assert_eq!(
        step(vec![seen("a", 2, 5, false)], Ms(4)),
        [(Change::Recovered, "a".into())]
    );
    assert_eq!(step(vec![], Ms(5)), [(Change::Down, "a".into())]);
    assert_eq!(
        step(vec![seen("a", 2, 5, false)], Ms(6)),
        [(Change::Up, "a".into())]
    );
    assert_eq!(
        step(vec![seen("a", 2, 9, false)], Ms(7)),
        [(Change::Restarted, "a".into())]
    );
}

#[test]
fn dead_member_stays_visible_for_ten_minutes() {
    let mut view = view();
    view.observe([seen("a", 2, 5, false)], |_| Absence::Dead, Ms(0));
    view.observe([], |_| Absence::Dead, Ms(1000));
    assert_eq!(view.counts().unhealthy, 1);
    view.observe(
        [],
        |_| Absence::Dead,
        Ms(1000 + Members::DEAD_VISIBLE_MS - 1),
    );
    assert_eq!(view.counts().unhealthy, 1);
    view.observe([], |_| Absence::Dead, Ms(1000 + Members::DEAD_VISIBLE_MS));
    assert_eq!(view.counts().total(), 1);
}

#[test]
fn leave_notice_applies_only_to_its_process() {
    let mut view = view();
    view.observe([seen("a", 2, 5, false)], |_| Absence::Dead, Ms(0));
    let left = |member: &Member| {
        if member.boot_id == 5 {
            Absence::Left
        } else {
            Absence::Dead
        }
    };
    assert_eq!(
        kinds(view.observe([], left, Ms(1))),
        [(Change::Left, "a".into())]
    );
    view.observe([seen("a", 2, 6, false)], left, Ms(2));
    assert_eq!(
        kinds(view.observe([], left, Ms(3))),
        [(Change::Down, "a".into())]
    );
}

#[test]
fn unconfirmed_death_keeps_previous_status() {
    let mut view = view();
    view.observe([seen("a", 2, 5, false)], |_| Absence::Dead, Ms(0));
    assert_eq!(kinds(view.observe([], |_| Absence::Unconfirmed, Ms(1))), []);
    assert_eq!(
        view.get(&id("a")).map(|member| member.status),
        Some(Status::Healthy)
    );
    assert_eq!(
        kinds(view.observe([], |_| Absence::Dead, Ms(2))),
        [(Change::Down, "a".into())]
    );
}

#[test]
fn older_process_wins_for_duplicate_node_id() {
    for order in [[7, 5], [5, 7]] {
        let mut view = view();
        view.observe(
            order.map(|boot_id| seen("a", boot_id as u16, boot_id, false)),
            |_| Absence::Dead,
            Ms(0),
        );
        assert_eq!(view.get(&id("a")).unwrap().boot_id, 5);
    }
}
