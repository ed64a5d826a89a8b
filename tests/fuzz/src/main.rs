//! The libFuzzer binary. `VIADUCT_FUZZ_TARGET` names the target, because libFuzzer takes all
//! arguments. One binary for all targets is linked only once.
#![no_main]

use std::sync::LazyLock;

use viaduct_fuzz::{forward, gossip, sources};

static TARGET: LazyLock<String> = LazyLock::new(|| {
    std::env::var("VIADUCT_FUZZ_TARGET").expect("VIADUCT_FUZZ_TARGET names a target")
});

fn check(data: &[u8]) {
    match TARGET.as_str() {
        "forward" => forward::check_bytes(data),
        "opened" => gossip::check_opened(data),
        "sealed" => gossip::check_sealed(data),
        "sources" => sources::check_sources(data),
        name => {
            let mut targets = viaduct_fuzz_parsers::TARGETS.iter();
            let (_, check) = targets.find(|it| it.0 == name).expect("a known target");
            check(data);
        }
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| check(data));
