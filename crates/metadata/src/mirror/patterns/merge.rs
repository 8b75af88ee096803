//! Merges the entries of a list where they begin alike. A search then follows a few branches, and not one for each entry.

use std::collections::BTreeMap;

use regex_syntax::hir::{Dot, Hir, HirKind, Look, Repetition};

/// Deeper branches stay apart, because the compiler is recursive.
const DEPTH_MAX: usize = 32;

/// Returns an expression that matches at the start of a name if one of the entries matches the whole name.
pub(super) fn merge_entries(entries: &[Hir]) -> Hir {
    let any = Hir::repetition(Repetition { min: 0, max: None, greedy: true, sub: Box::new(Hir::dot(Dot::AnyByte)) });
    let anchored = |entry: &Hir| {
        let mut pieces = pieces(entry, 0);
        // A search ends at the first match, so it need not remember which entries have reached their last `.*`.
        if pieces.pop_if(|last| *last == any).is_none() {
            pieces.push(Hir::look(Look::End));
        }
        pieces
    };
    merge(Vec::from_iter(entries.iter().flat_map(branches).map(anchored)).iter().map(Vec::as_slice).collect(), 0)
}

fn branches(hir: &Hir) -> &[Hir] {
    match hir.kind() {
        HirKind::Capture(group) => branches(&group.sub),
        HirKind::Alternation(branches) => branches,
        _ => std::slice::from_ref(hir),
    }
}

/// Splits an expression into a sequence, with one piece for each literal byte.
fn pieces(hir: &Hir, depth: usize) -> Vec<Hir> {
    match hir.kind() {
        HirKind::Literal(text) => text.0.iter().map(|byte| Hir::literal([*byte])).collect(),
        HirKind::Concat(parts) => parts.iter().flat_map(|part| pieces(part, depth)).collect(),
        HirKind::Capture(group) => pieces(&group.sub, depth),
        HirKind::Alternation(branches) if depth < 2 => {
            let sequences = Vec::from_iter(branches.iter().map(|branch| pieces(branch, depth + 1)));
            vec![merge(sequences.iter().map(Vec::as_slice).collect(), 0)]
        }
        _ => vec![hir.clone()],
    }
}

fn merge(sequences: Vec<&[Hir]>, depth: usize) -> Hir {
    if sequences.len() == 1 || depth == DEPTH_MAX {
        return Hir::alternation(sequences.iter().map(|pieces| Hir::concat(pieces.to_vec())).collect());
    }
    let mut by_first = BTreeMap::<_, Vec<&[Hir]>>::new();
    for sequence in sequences {
        by_first.entry(sequence.first().map(Hir::to_string)).or_default().push(sequence);
    }
    let branch = |group: Vec<&[Hir]>| {
        let is_common = |at: &usize| group.iter().all(|sequence| sequence.get(*at) == group[0].get(*at));
        let common = (0..group[0].len()).take_while(is_common).count();
        let mut pieces = group[0][..common].to_vec();
        if group.iter().any(|sequence| sequence.len() > common) {
            pieces.push(merge(group.iter().map(|sequence| &sequence[common..]).collect(), depth + 1));
        }
        Hir::concat(pieces)
    };
    Hir::alternation(by_first.into_values().map(branch).collect())
}
