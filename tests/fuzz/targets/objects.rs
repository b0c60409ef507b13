#![no_main]

use announcer_fuzz_harness::objects::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.export_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
