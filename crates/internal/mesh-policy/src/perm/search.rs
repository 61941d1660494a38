//! Searches for a subject that satisfies a predicate. Subjects that match exactly the same filters
//! are interchangeable, so the search tries only one subject from each such class.

use std::collections::HashSet;

use mesh_core::subject::{Filter, Subject};

/// The result of [`find`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SearchResult {
    /// No subject satisfies the predicate.
    NotFound,
    /// This subject satisfies the predicate.
    Found(Subject),
    /// The search was incomplete, so such a subject may exist.
    Inconclusive,
}

/// Finds a subject in `within` that satisfies `predicate`. The predicate must depend only on which
/// of `others` match the subject.
///
/// A filter can only test whether a token equals one of its literals. At each position, the search
/// therefore tries the literals of the filters that still match, plus one token that no filter
/// uses, and visits equivalent states once. The worst case is exponential, so each candidate
/// subject costs one unit of `budget`.
pub(super) fn find(
    within: &Filter,
    others: &[&Filter],
    budget: &mut usize,
    mut predicate: impl FnMut(&Subject) -> bool,
) -> SearchResult {
    let others: Vec<Vec<&str>> = others
        .iter()
        .filter(|other| other.overlaps(within))
        .map(|other| other.tokens().collect())
        .collect();
    let within: Vec<&str> = within.tokens().collect();
    let max_depth = others.iter().map(Vec::len).chain([within.len()]).max().unwrap_or_default();
    let unused = unused_token(others.iter().flatten().copied());
    let initial = State { matching: (0..others.len()).collect(), matched_by_tail: Vec::new() };
    let visited = HashSet::new();
    let mut search = Search { within, others, unused, max_depth, visited, budget, skipped: false };
    match search.visit(&mut Vec::new(), &initial, &mut predicate) {
        SearchResult::NotFound if search.skipped => SearchResult::Inconclusive,
        result => result,
    }
}

/// Returns a token that is not among `tokens`.
pub(super) fn unused_token<'w>(tokens: impl Iterator<Item = &'w str>) -> String {
    let tokens: HashSet<&str> = tokens.collect();
    let numbered = (0..=tokens.len()).map(|index| match index {
        0 => "x".to_owned(),
        suffix => format!("x{suffix}"),
    });
    // There is one more candidate than there are tokens, so one of them is unused.
    numbered.into_iter().find(|token| !tokens.contains(token.as_str())).unwrap_or_default()
}

/// The indices of the filters that match the current prefix.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    /// Filters that have matched token by token so far.
    matching: Vec<usize>,
    /// Filters that have reached a `>` and match any continuation.
    matched_by_tail: Vec<usize>,
}

struct Search<'f, 'b> {
    within: Vec<&'f str>,
    others: Vec<Vec<&'f str>>,
    /// A token that appears in no filter.
    unused: String,
    /// The number of tokens in the longest filter.
    max_depth: usize,
    visited: HashSet<(usize, State)>,
    budget: &'b mut usize,
    /// Whether a candidate was skipped for exceeding the subject length limit. A shorter subject
    /// may reach the same state, so the search is then inconclusive.
    skipped: bool,
}

impl Search<'_, '_> {
    /// Searches the subjects that start with `path`.
    fn visit(
        &mut self,
        path: &mut Vec<String>,
        state: &State,
        predicate: &mut impl FnMut(&Subject) -> bool,
    ) -> SearchResult {
        let depth = path.len();
        // Tokens beyond the longest filter cannot change the result.
        if depth > self.max_depth {
            return SearchResult::NotFound;
        }
        let Some(tokens) = self.candidate_tokens(depth, state) else {
            return SearchResult::NotFound;
        };
        for token in tokens {
            let next = self.advance(depth, state, &token);
            if !self.visited.insert((depth + 1, next.clone())) {
                continue;
            }
            if *self.budget == 0 {
                return SearchResult::Inconclusive;
            }
            *self.budget -= 1;
            path.push(token);
            let Ok(subject) = Subject::new(path.join(".")) else {
                self.skipped = true;
                path.pop();
                continue;
            };
            if self.is_complete(depth + 1) && predicate(&subject) {
                return SearchResult::Found(subject);
            }
            match self.visit(path, &next, predicate) {
                SearchResult::NotFound => {}
                result => return result,
            }
            path.pop();
        }
        SearchResult::NotFound
    }

    /// Returns the tokens to try at `depth`, or `None` past the end of `within`.
    fn candidate_tokens(&self, depth: usize, state: &State) -> Option<Vec<String>> {
        match self.filter_token(depth)? {
            "*" | ">" => {
                let mut tokens = vec![self.unused.clone()];
                for other in &state.matching {
                    match self.others[*other].get(depth) {
                        None | Some(&("*" | ">")) => {}
                        Some(token) if tokens.iter().any(|known| known == token) => {}
                        Some(token) => tokens.push((*token).to_owned()),
                    }
                }
                Some(tokens)
            }
            token => Some(vec![token.to_owned()]),
        }
    }

    /// Returns the token of `within` at `depth`. A trailing `>` applies to all later positions.
    fn filter_token(&self, depth: usize) -> Option<&str> {
        match self.within.last() {
            Some(&">") if depth >= self.within.len() - 1 => Some(">"),
            _ => self.within.get(depth).copied(),
        }
    }

    /// Returns whether a prefix of this length is a complete subject of `within`.
    fn is_complete(&self, tokens: usize) -> bool {
        match self.within.last() {
            Some(&">") => tokens >= self.within.len(),
            _ => tokens == self.within.len(),
        }
    }

    fn advance(&self, depth: usize, state: &State, token: &str) -> State {
        let mut next =
            State { matching: Vec::new(), matched_by_tail: state.matched_by_tail.clone() };
        for index in &state.matching {
            match self.others[*index].get(depth) {
                Some(&">") => next.matched_by_tail.push(*index),
                Some(pattern) if *pattern == "*" || *pattern == token => next.matching.push(*index),
                _ => {}
            }
        }
        next.matched_by_tail.sort_unstable();
        next
    }
}
