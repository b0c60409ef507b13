//! Replays the seeds and the saved corpus of each fuzz target, without a fuzzer.

use std::{env, fs, panic, path::PathBuf};

use announcer_fuzz_harness::TARGETS;

/// A seed that is rejected would leave the fuzzer testing only the first checks of a parser.
#[test]
fn code_under_test_accepts_every_seed() {
    for target in TARGETS {
        assert!(!(target.run)(b"\xff"), "{} accepts garbage", target.name);
        let seeds = (target.seeds)();
        assert!(!seeds.is_empty(), "{} has no seeds", target.name);
        for (number, seed) in seeds.iter().enumerate() {
            assert!((target.run)(seed), "{} rejects seed {number}", target.name);
        }
    }
}

/// `ANNOUNCER_FUZZ_CORPUS` selects another corpus, such as the one that the fuzzer has built.
#[test]
fn no_corpus_input_violates_its_target() {
    let saved = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../corpus"));
    let corpus = env::var_os("ANNOUNCER_FUZZ_CORPUS").map_or(saved, PathBuf::from);
    let mut failed = Vec::new();
    for target in TARGETS {
        for file in fs::read_dir(corpus.join(target.name)).unwrap() {
            let path = file.unwrap().path();
            let input = fs::read(&path).unwrap();
            if panic::catch_unwind(|| (target.run)(&input)).is_err() {
                failed.push(path);
            }
        }
    }
    assert!(failed.is_empty(), "{failed:?}");
}

#[test]
fn every_target_has_binary_in_fuzz_workspace() {
    let manifest = include_str!("../../Cargo.toml");
    assert_eq!(manifest.matches("[[bin]]").count(), TARGETS.len());
    for target in TARGETS {
        assert!(manifest.contains(&format!("name = \"{}\"", target.name)), "{}", target.name);
    }
}
