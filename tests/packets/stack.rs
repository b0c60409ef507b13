//! Computes each BPF program's stack depth from its instructions, so that a change shows its cost on any kernel.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use aya_obj::{Object, generated::bpf_insn};

use super::verifier;
use crate::support::runner::Scope;

pub(super) const NAME: &str = "all BPF programs leave room for one more stack frame";

/// Linux 6.1 rounds each stack frame up to a multiple of this size, in bytes (`check_max_stack_depth` in
/// kernel/bpf/verifier.c). Later kernels round to 16.
const FRAME_ALIGNMENT: i32 = 32;
/// Maximum depth of a call chain in bytes. The kernel's limit is 512.
const MAX_DEPTH: i32 = 512 - FRAME_ALIGNMENT;

// From linux/bpf.h and RFC 9669.
const FRAME_POINTER: u8 = 10;
const MOVE_REGISTER: u8 = 0xBF;
const ADD_CONSTANT: u8 = 0x07;
const CALL: u8 = 0x85;
const PSEUDO_CALL: u8 = 1;

/// Reports the deepest call chain of each program, and checks that it is at most [`MAX_DEPTH`].
pub(super) fn every_program_has_room(scope: &mut Scope) -> Result<()> {
    let mut object = Object::parse(&verifier::object()?).context("parse the eBPF object")?;
    let sections = object.functions.keys().map(|(section, _)| *section).collect();
    object.relocate_calls(&sections).context("link the functions")?;
    let mut depths = BTreeMap::new();
    for (name, program) in &object.programs {
        let instructions = &object.functions[&program.function_key()].instructions;
        depths.insert(name.trim_start_matches("announcer_"), depth(instructions, 0));
    }
    scope.note(format!("{depths:?}"));
    let deepest = depths.values().max().context("the object has no programs")?;
    ensure!(*deepest > FRAME_ALIGNMENT, "no stack access was recognized");
    ensure!(*deepest <= MAX_DEPTH, "a program uses more than {MAX_DEPTH} bytes of stack: {depths:?}");
    Ok(())
}

/// Returns the stack depth of the function at index `start` of a linked program, including its deepest callee.
fn depth(program: &[bpf_insn], start: usize) -> i32 {
    let starts = (0..program.len()).filter_map(|index| callee(program, index));
    let end = starts.filter(|other| *other > start).min().unwrap_or(program.len());
    let callees = (start..end).filter_map(|index| callee(program, index));
    let deepest_callee = callees.map(|callee| depth(program, callee)).max().unwrap_or(0);
    let frames = (frame_size(&program[start..end]).max(1) + FRAME_ALIGNMENT - 1) / FRAME_ALIGNMENT;
    frames * FRAME_ALIGNMENT + deepest_callee
}

/// Returns the index of the function that the instruction at `index` calls, unless that is a helper.
fn callee(program: &[bpf_insn], index: usize) -> Option<usize> {
    let call = Some(&program[index]).filter(|call| call.code == CALL && call.src_reg() == PSEUDO_CALL)?;
    index.checked_add_signed(call.imm as isize + 1)
}

/// Returns the largest distance below the frame pointer that a function accesses or takes the address of.
fn frame_size(function: &[bpf_insn]) -> i32 {
    let uses_frame = |access: &&bpf_insn| access.src_reg() == FRAME_POINTER || access.dst_reg() == FRAME_POINTER;
    let accesses = function.iter().filter(uses_frame).map(|access| i32::from(access.off));
    let addresses = function.array_windows().filter_map(|[copy, add]| {
        let is_copy = copy.code == MOVE_REGISTER && copy.src_reg() == FRAME_POINTER;
        (is_copy && add.code == ADD_CONSTANT && add.dst_reg() == copy.dst_reg()).then_some(add.imm)
    });
    -accesses.chain(addresses).min().unwrap_or(0)
}
