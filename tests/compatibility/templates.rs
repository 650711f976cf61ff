//! Templates: each `NAME.template` becomes `NAME`, for the cluster that the release stored in etcd.

use pgcm::agent::proxy::{context::Context, desired::desired, template::render};
use serde_json::Value;

use crate::release::{assert_kept, entries, read};

#[test]
fn templates_render_as_before() {
    assert_kept("templates", |release| {
        let etcd: Value = serde_json::from_str(&release.read("stored/etcd.json")).expect("JSON");
        let found = match desired(etcd["/master"].as_str(), Some(&etcd["/cluster"].to_string())) {
            Ok(found) => found,
            Err(error) => return vec![error.to_string()],
        };
        let context = Context::new(found.address, found.view.as_ref());
        let mut templates = entries(&release.0.join("templates"));
        templates.retain(|path| path.extension().is_some_and(|it| it == "template"));
        assert!(!templates.is_empty());
        let mut broken = Vec::new();
        for path in templates {
            let name = path.file_name().expect("a name").to_string_lossy();
            match render(&name, &read(&path), &context) {
                Ok(text) if text == read(&path.with_extension("")) => {}
                Ok(text) => broken.push(format!("{name} becomes:\n{text}")),
                Err(error) => broken.push(error.to_string()),
            }
        }
        broken
    });
}
