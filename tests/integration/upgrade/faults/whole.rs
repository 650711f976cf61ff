//! The whole matrix. It takes long, so only `make test-all` has it.

use super::{Fault, STEPS, Victim, cells};

macro_rules! rows {
    ($($name:ident $victim:ident,)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            let faults = [Fault::Kill, Fault::Freeze, Fault::CutOff].into_iter();
            cells(faults.flat_map(|fault| STEPS.map(|step| (Victim::$victim, fault, step)))).await;
        }
    )*};
}

rows! {
    no_fault_of_the_command_loses_a_commit Command,
    no_fault_of_etcd_loses_a_commit Etcd,
    no_fault_of_the_proxy_loses_a_commit Proxy,
    no_fault_of_the_supervise_of_the_source_loses_a_commit SourceSupervise,
    no_fault_of_the_supervise_of_the_target_loses_a_commit TargetSupervise,
    no_fault_of_the_source_loses_a_commit Source,
    no_fault_of_the_target_loses_a_commit Target,
}
