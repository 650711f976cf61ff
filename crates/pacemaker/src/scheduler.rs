//! Asks Pacemaker's own scheduler what is in the way of a move: constraints, and resources that must stop for it. The
//! cluster does not change.

use std::{collections::BTreeSet, time::Duration};

use pgcm_system::command::Run;

use crate::{
    cluster::{Pacemaker, PacemakerError},
    crm_mon::{PacemakerView, Plan},
    location::{is_leftover, preference},
    score::{self, INFINITY},
    xml::Element,
};

/// A constraint that is in the way of a move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    /// ID of the constraint.
    pub id: String,
    pub remedy: Remedy,
}

/// What lets the primary move although there is such a constraint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remedy {
    /// The constraint only bans the promoted role from nodes, so it can be deleted.
    Delete,
    /// The constraint prefers other nodes, and its score is too strong.
    WeakenScore,
    /// The constraint ties `resource` to the primary, and `resource` has too high a `resource-stickiness`. Without the
    /// constraint, it would stay behind.
    Loosen { resource: String },
    /// Only a person can know what the constraint is for.
    Change,
}

/// If a resource stops faster than this, clients hardly notice it.
const QUICK: Duration = Duration::from_millis(500);

/// A resource that must stop before the primary can move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlowStop {
    pub id: String,
    /// How long its last stop took, if that is known.
    pub took: Option<Duration>,
}

/// What pgcm asks the scheduler.
struct Question<'a> {
    cib: &'a Element,
    /// Constraints that are added.
    added: &'a [Element],
    /// A node that has failed.
    failed: Option<&'a str>,
    /// The node that must be promoted in the end. `None`: any node.
    target: Option<&'a str>,
}

impl Question<'_> {
    /// Whether this answer is good.
    fn is_good(&self, plan: &Plan) -> bool {
        match self.target {
            Some(target) => plan.promoted == [target],
            None => !plan.promoted.is_empty(),
        }
    }
}

impl<R: Run> Pacemaker<R> {
    /// The constraints that would keep the promoted role from `target`, or would move it back when pgcm removes its own
    /// constraint.
    ///
    /// Also the resources that must stop before `target` can be promoted, most of them even before the primary is
    /// demoted. Clients wait for that. Those that stop quickly are left out.
    pub async fn against_move(
        &self,
        view: &PacemakerView,
        cib: &Element,
        target: &str,
    ) -> Result<(Vec<Obstacle>, Vec<SlowStop>), PacemakerError> {
        let kept = constraints(cib);
        let added = exchanged_scores(view, target).filter(|_| !kept.is_empty());
        let Some(added) = added else { return Ok((Vec::new(), Vec::new())) };
        let question = Question { cib, added: &added, failed: None, target: Some(target) };
        let plan = self.plan(&question, &kept).await?;
        let (ordered, is_good) = (ordered(cib), question.is_good(&plan));
        let stopped: BTreeSet<&str> = plan.stopped.iter().map(|(id, _)| id.as_str()).collect();
        let others = stopped.into_iter().filter(|id| *id != self.resource());
        let waits_for = others.filter(|id| ordered.contains(id));
        let slow = waits_for.filter_map(|id| slow_stop(cib, id)).collect();
        let to_blame = if is_good { Vec::new() } else { self.to_blame(&question, kept).await? };
        Ok((self.obstacles(view, &question, &to_blame).await?, slow))
    }

    /// The IDs of the constraints because of which no node would be promoted if `primary` failed now.
    pub async fn against_recovery(
        &self,
        cib: &Element,
        primary: &str,
    ) -> Result<Vec<String>, PacemakerError> {
        let question = Question { cib, added: &[], failed: Some(primary), target: None };
        let kept = constraints(cib);
        if kept.is_empty() || self.ask(&question, &kept).await? {
            return Ok(Vec::new());
        }
        let to_blame = self.to_blame(&question, kept).await?;
        Ok(to_blame.iter().map(|constraint| constraint.attribute("id").to_owned()).collect())
    }

    /// Whether Pacemaker would restart the primary as soon as maintenance mode ends, usually because a parameter of the
    /// resource has changed. False if `cib` is not in maintenance mode.
    pub async fn restarts_after_maintenance(
        &self,
        view: &PacemakerView,
        cib: &Element,
    ) -> Result<bool, PacemakerError> {
        let mut cib = cib.clone();
        let parts = cib.children.iter_mut().flat_map(|half| &mut half.children);
        let sets = parts.filter(|part| part.name == "crm_config").flat_map(|it| &mut it.children);
        let mut is_in_maintenance = false;
        for option in sets.flat_map(|set| &mut set.children) {
            if option.attribute("name") == "maintenance-mode" && option.flag("value") {
                option.attributes.insert("value".to_owned(), "false".to_owned());
                is_in_maintenance = true;
            }
        }
        if !is_in_maintenance {
            return Ok(false);
        }
        // Elsewhere a stop can have another reason, for example that the node is in standby mode.
        let (stopped, primaries) = (self.simulate(&cib).await?.stopped, view.promoted());
        let is_primary = |node: &String| primaries.contains(&node.as_str());
        Ok(stopped.iter().any(|(id, node)| id == self.resource() && is_primary(node)))
    }

    /// Finds out what to do about the constraints `to_blame`.
    async fn obstacles(
        &self,
        view: &PacemakerView,
        question: &Question<'_>,
        to_blame: &[&Element],
    ) -> Result<Vec<Obstacle>, PacemakerError> {
        let tied: Vec<&str> = to_blame.iter().filter_map(|it| self.tied(view, it)).collect();
        let is_sticky = !tied.is_empty() && {
            // The other constraints to blame need remedies of their own.
            let mut kept = constraints(question.cib);
            kept.retain(|it| !to_blame.contains(it) || self.tied(view, it).is_some());
            let cib = loosened(question.cib, &tied);
            self.ask(&Question { cib: &cib, ..*question }, &kept).await?
        };
        let obstacle = |constraint: &&Element| Obstacle {
            id: constraint.attribute("id").to_owned(),
            remedy: self.remedy(view, constraint, is_sticky),
        };
        Ok(to_blame.iter().map(obstacle).collect())
    }

    /// `is_sticky`: the primary could move if the resources that are tied to it left their nodes.
    fn remedy(&self, view: &PacemakerView, constraint: &Element, is_sticky: bool) -> Remedy {
        let is_location = constraint.name == "rsc_location" && names_nodes(constraint);
        let places_postgres = is_location && self.is_postgres(view, constraint.attribute("rsc"));
        match self.tied(view, constraint) {
            Some(resource) if is_sticky => Remedy::Loosen { resource: resource.to_owned() },
            None if places_postgres && is_ban(constraint) => Remedy::Delete,
            None if places_postgres => Remedy::WeakenScore,
            _ => Remedy::Change,
        }
    }

    /// The resource that a colocation ties to Postgres.
    fn tied<'a>(&self, view: &PacemakerView, constraint: &'a Element) -> Option<&'a str> {
        let ends = [constraint.attribute("rsc"), constraint.attribute("with-rsc")];
        let other = ends.into_iter().find(|id| !id.is_empty() && !self.is_postgres(view, id));
        other.filter(|_| constraint.name == "rsc_colocation")
    }

    /// Those of the `kept` constraints without which the answer is good. With all of them it is bad. Returns none if it
    /// is bad for another reason.
    async fn to_blame<'a>(
        &self,
        question: &Question<'_>,
        mut kept: Vec<&'a Element>,
    ) -> Result<Vec<&'a Element>, PacemakerError> {
        let mut found = Vec::new();
        if !self.ask(question, &[]).await? {
            return Ok(found);
        }
        loop {
            // The answer is good with the first `good` constraints, and bad with the first `bad`.
            let (mut good, mut bad) = (0, kept.len());
            while bad - good > 1 {
                let middle = usize::midpoint(good, bad);
                if self.ask(question, &kept[..middle]).await? {
                    good = middle;
                } else {
                    bad = middle;
                }
            }
            found.push(kept.remove(good));
            if self.ask(question, &kept).await? {
                return Ok(found);
            }
        }
    }

    /// Whether the answer is good if the cluster has only these constraints.
    async fn ask(
        &self,
        question: &Question<'_>,
        kept: &[&Element],
    ) -> Result<bool, PacemakerError> {
        Ok(question.is_good(&self.plan(question, kept).await?))
    }

    /// What Pacemaker would do if the cluster had only these constraints.
    async fn plan(
        &self,
        question: &Question<'_>,
        kept: &[&Element],
    ) -> Result<Plan, PacemakerError> {
        let mut cib = question.cib.clone();
        for part in cib.children.iter_mut().flat_map(|half| &mut half.children) {
            if part.name == "constraints" {
                part.children = kept.iter().copied().chain(question.added).cloned().collect();
            }
            // As `crm_simulate --node-fail` does. With that option, version 3.0.0 prints only half of its XML.
            if part.name == "node_state" && Some(part.attribute("uname")) == question.failed {
                part.attributes.insert("in_ccm".to_owned(), "false".to_owned());
            }
        }
        self.simulate(&cib).await
    }
}

/// Constraints that exchange the promotion scores of the primary and `target`. After a move, the first monitors of both
/// nodes do that. The role must go to the target with these scores alone, without pgcm's constraint.
fn exchanged_scores(view: &PacemakerView, target: &str) -> Option<[Element; 2]> {
    let (Some(clone), [primary]) = (&view.clone, &view.promoted()[..]) else { return None };
    let (role, lead) = (view.promoted_role_name(), view.lead(target));
    let scores = [(target, lead), (primary, -lead)];
    Some(scores.map(|(node, score)| preference(clone, role, node, score)))
}

/// All constraints, without leftovers of earlier moves: those are reported anyway.
fn constraints(cib: &Element) -> Vec<&Element> {
    cib.below(&["configuration", "constraints"])
        .flat_map(|constraints| &constraints.children)
        .filter(|constraint| !is_leftover(constraint.attribute("id")))
        .collect()
}

/// Whether a location constraint always applies to the same nodes. Others apply for example to a node that has lost its
/// connection, or at night.
fn names_nodes(location: &Element) -> bool {
    let parts = location.descendants().into_iter();
    let mut conditions = parts.filter(|part| part.name.ends_with("expression"));
    conditions.all(|condition| condition.attribute("attribute") == "#uname")
}

/// Whether a location constraint bans nodes, and does nothing else.
fn is_ban(location: &Element) -> bool {
    let parts = location.descendants().into_iter();
    let scores: Vec<&String> = parts.filter_map(|part| part.attributes.get("score")).collect();
    !scores.is_empty() && scores.iter().all(|score| score::parse(score) == Some(-INFINITY))
}

/// `cib`, if these resources had hardly any reason to stay on their nodes.
fn loosened(cib: &Element, ids: &[&str]) -> Element {
    let mut cib = cib.clone();
    for part in cib.children.iter_mut().flat_map(|half| &mut half.children) {
        if part.name == "resources" {
            loosen(part, ids);
        }
    }
    cib
}

fn loosen(resource: &mut Element, ids: &[&str]) {
    resource.children.iter_mut().for_each(|child| loosen(child, ids));
    let id = resource.attribute("id");
    if ids.contains(&id) {
        let [set, value] = ["set", "value"].map(|part| format!("pgcm-loose-{part}-{id}"));
        let option = [("id", &*value), ("name", "resource-stickiness"), ("value", "1")];
        // With this score it wins over the resource's own options.
        let mut options = Element::new("meta_attributes", &[("id", &*set), ("score", "INFINITY")]);
        options.children.push(Element::new("nvpair", &option));
        resource.children.insert(0, options);
    }
}

/// The resources that order constraints name, also as a part of a group. A constraint that is not symmetrical says only
/// what starts first, so nothing waits for a stop.
fn ordered(cib: &Element) -> BTreeSet<&str> {
    let all: Vec<&Element> = cib.all("configuration").flat_map(Element::descendants).collect();
    let is_symmetrical =
        |order: &Element| order.attribute("symmetrical").is_empty() || order.flag("symmetrical");
    let orders = all.iter().copied().filter(|it| it.name == "rsc_order" && is_symmetrical(it));
    let values = orders.flat_map(Element::descendants).flat_map(|part| part.attributes.values());
    let named: BTreeSet<&str> = values.map(String::as_str).collect();
    let resources = all.iter().copied().filter(|it| named.contains(it.attribute("id")));
    resources.flat_map(Element::descendants).map(|it| it.attribute("id")).collect()
}

/// The last stop of the resource `id`, unless it is quick.
///
/// If it is not known how long a stop takes, only a floating IP address counts as quick. Many clusters have one, and a
/// single command removes it.
fn slow_stop(cib: &Element, id: &str) -> Option<SlowStop> {
    let all = cib.descendants();
    let find = |kind: &str| {
        let found = all.iter().copied().filter(|it| it.name == kind && it.attribute("id") == id);
        found.collect::<Vec<_>>()
    };
    let history = find("lrm_resource").into_iter().flat_map(|it| it.all("lrm_rsc_op"));
    let stops = history.filter(|action| action.attribute("operation") == "stop");
    let times = stops.filter_map(|stop| stop.attribute("exec-time").parse::<u64>().ok());
    let took = times.max().map(Duration::from_millis);
    let is_address =
        || find("primitive").iter().any(|it| it.attribute("type").starts_with("IPaddr"));
    let is_quick = took.map_or_else(is_address, |took| took < QUICK);
    (!is_quick).then(|| SlowStop { id: id.to_owned(), took })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A cluster where `order` is the only constraint, and where `report` has this last action on one node.
    fn cib(order: &str, last: &str) -> Element {
        let xml = format!(
            "<cib><configuration><resources><clone id='ms'><primitive id='pg' type='pgsql'/></clone>\
             <group id='reports'><primitive id='ip' type='IPaddr2'/><primitive id='report' type='report'/></group>\
             <primitive id='other' type='other'/></resources><constraints>{order}</constraints></configuration>\
             <status><node_state id='1'><lrm><lrm_resources><lrm_resource id='report'>{last}</lrm_resource>\
             </lrm_resources></lrm></node_state></status></cib>"
        );
        Element::parse(&xml).expect("XML")
    }

    #[test]
    fn a_move_waits_for_what_symmetrical_order_constraints_name() {
        let order = |then: &str, more: &str| {
            format!("<rsc_order id='o' first='ms' first-action='promote' then='{then}' {more}/>")
        };
        let set = "<rsc_order id='o'><resource_set id='s'><resource_ref id='other'/></resource_set></rsc_order>";
        for (order, expected) in [
            (order("reports", ""), &["ip", "report"][..]),
            (order("report", "symmetrical='true'"), &["report"][..]),
            (order("report", "symmetrical='false'"), &[][..]),
            (set.to_owned(), &["other"][..]),
            ("<rsc_colocation id='c' rsc='reports' with-rsc='ms'/>".to_owned(), &[][..]),
        ] {
            let cib = cib(&order, "");
            let found = ordered(&cib);
            let named = ["ip", "report", "other"].into_iter().filter(|id| found.contains(id));
            assert_eq!(named.collect::<Vec<_>>(), expected, "{order}");
        }
    }

    #[test]
    fn a_stop_is_slow_if_it_was_or_if_nothing_is_known_about_it() {
        let action = |name: &str, ms: u32| {
            format!("<lrm_rsc_op id='a' operation='{name}' exec-time='{ms}'/>")
        };
        let slow = |took| Some(SlowStop { id: "report".to_owned(), took });
        for (last, expected) in [
            (action("stop", 30_000), slow(Some(Duration::from_secs(30)))),
            (action("stop", 80), None),
            (action("start", 80), slow(None)),
        ] {
            assert_eq!(slow_stop(&cib("", &last), "report"), expected, "{last}");
        }
        assert_eq!(slow_stop(&cib("", ""), "ip"), None);
    }
}
