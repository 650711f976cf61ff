//! The address at which the other nodes reach a node: in a network that all nodes share, over IPv6, and when it changes.

use pgcm_testing::{blocking::eventually, equal};

use super::{
    attributes,
    cluster::{Cluster, address},
    follows,
};

const ADDRESS: &str = "Postgresql-address";

#[test]
fn a_node_uses_its_own_address_in_the_network_that_all_nodes_share() {
    // A test machine has one address in each of these networks.
    for (network, own) in [("127.0.0.0/8", "127.0.0.1"), ("::1/128", "::1")] {
        let listen = format!("-c listen_addresses={own}");
        let here = [
            ("OCF_RESKEY_CRM_meta_interval", "3000"),
            ("OCF_RESKEY_address", network),
            ("OCF_RESKEY_start_opt", &listen),
        ];
        let cluster = Cluster::new();
        for (action, code) in [("validate-all", 0), ("start", 0), ("promote", 0), ("monitor", 8)] {
            cluster.act_with("pg01", action, &here).with(code);
        }
        assert_eq!(cluster.attribute("pg01", ADDRESS).as_deref(), Some(own));

        let port = cluster.sql("pg01", "show port");
        let data = cluster.data("pg02").display().to_string();
        let source = format!("host={own} port={port} user=postgres");
        cluster.as_postgres("pg_basebackup", &["-N", "-c", "fast", "-D", &data, "-d", &source]);
        cluster.own_configuration("pg02");
        cluster.act("pg02", "start").with(0);
        eventually("pg02 is in sync", || {
            cluster.act_with("pg01", "monitor", &here).with(8);
            equal(cluster.value("pg02", "master-Postgresql"), "100")
        });
        let conninfo = cluster.sql("pg02", "show primary_conninfo");
        assert!(conninfo.starts_with(&format!("host={own} port=")), "{conninfo}");
        attributes(&cluster, "pg02", "HS:sync", "STREAMING|SYNC", "100");
    }
}

#[test]
fn a_node_without_an_address_in_the_network_does_not_start() {
    let mut cluster = Cluster::new();
    // This network is reserved for examples.
    cluster.parameters.insert("address", "203.0.113.0/24".to_owned());
    cluster.act("pg01", "start").with(2).reason_says("no address in the network 203.0.113.0/24");
}

#[test]
fn a_monitor_corrects_the_address_of_a_node_that_has_a_new_one() {
    let cluster = Cluster::pair();
    for (node, code) in [("pg01", 8), ("pg02", 0)] {
        // An address that the node had before.
        cluster.set_attribute(node, ADDRESS, "203.0.113.7");
        cluster.act(node, "monitor").with(code);
        assert_eq!(cluster.attribute(node, ADDRESS), Some(address(node)), "{node}");
    }
    follows(&cluster, "pg01", "pg02");
}
