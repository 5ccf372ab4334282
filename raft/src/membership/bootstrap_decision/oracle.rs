//! Second implementation of the rules of [`super`], for the words of `cases.txt`. The tests compare both for all
//! combinations of mode, node, own disk and answers.

/// A disk: number of its node, and true if it replaced a lost one.
type Disk = (usize, bool);

const PLACES: [&str; 3] = ["a", "b", "c"];

/// One combination.
pub(super) struct World<'a> {
    pub(super) mode: &'a str,
    /// Number of the node that decides.
    pub(super) me: usize,
    /// State of its disk.
    pub(super) held: &'a str,
    /// Number and answer of the two others, by name.
    pub(super) others: [(usize, &'a str); 2],
}

/// A promise: cluster id, and true if it names the replaced disk of `c`.
fn promised(word: &str) -> Option<(u8, bool)> {
    match word.trim_end_matches('\'') {
        "L" => Some((7, false)),
        "K" => Some((8, false)),
        "M" => Some((9, true)),
        _ => None,
    }
}

fn later(word: &str) -> bool {
    word.ends_with('\'')
}

fn cluster(word: &str) -> Option<u8> {
    word.strip_prefix('m').and_then(|rest| rest.as_bytes().first()).map(|digit| digit - b'0')
}

impl World<'_> {
    fn mine(&self) -> Disk {
        (self.me, later(self.held))
    }

    /// The disk that a node has now.
    fn current(&self, identity: usize) -> Option<Disk> {
        if identity == self.me {
            return Some(self.mine());
        }
        let (_, word) = self.others.into_iter().find(|(other, _)| *other == identity)?;
        (word != "-").then(|| (identity, later(word)))
    }

    /// Member list of an answer: name, disk, voter.
    fn listing(&self, (identity, word): (usize, &str)) -> Vec<(&'static str, Disk, bool)> {
        let three = |c: bool| vec![("a", (0, false), true), ("b", (1, false), true), ("c", (2, c), true)];
        match word {
            "m7" | "m7*" | "m7>" => three(false),
            "m7-" => three(true),
            "m7l*" => vec![("a", (0, false), true), ("b", (1, false), true), ("c", self.mine(), false)],
            "m7-wrong" => vec![("z", self.mine(), true)],
            "m5" | "m5*" => vec![(PLACES[identity], (identity, false), true)],
            _ => Vec::new(),
        }
    }

    /// Number of the node that an answer takes for the leader.
    fn leader(&self, (identity, word): (usize, &str)) -> Option<usize> {
        match word {
            "m7>" => Some(0),
            "m7*" | "m7-" | "m7l*" | "m5*" => Some(identity),
            _ => None,
        }
    }

    fn leads(&self, other: (usize, &str)) -> bool {
        self.leader(other) == Some(other.0)
    }

    fn members(&self) -> impl Iterator<Item = (usize, &str)> {
        self.others.into_iter().filter(|(_, word)| cluster(word).is_some())
    }

    /// Expected action, as in `cases.txt`.
    pub(super) fn verdict(&self) -> String {
        if self.held == "m7" {
            return "start".into();
        }
        // A copied disk, or a cluster of one with other nodes in the peer list.
        if self.others.iter().any(|(_, word)| *word == "twin") || self.mode == "solo" {
            return "stop".into();
        }
        let clusters: Vec<u8> = self.members().filter_map(|(_, word)| cluster(word)).collect();
        match clusters[..] {
            [] => self.founding(),
            [x, y] if x != y => self.choosing(),
            [cluster, ..] => self.entering(cluster),
        }
    }

    /// Expected action when the two others belong to different clusters.
    fn choosing(&self) -> String {
        if promised(self.held).is_some() {
            return "stop".into();
        }
        let (five, seven): (Vec<_>, Vec<_>) = self.members().partition(|(_, word)| cluster(word) == Some(5));
        let voters: Vec<_> = self.listing(seven[0]).into_iter().filter(|(_, _, voter)| *voter).collect();
        let is_gone = |(name, disk, _): &&(&str, Disk, bool)| {
            let identity = PLACES.iter().position(|known| known == name);
            identity.is_some_and(|identity| identity == five[0].0 || self.current(identity) != Some(*disk))
        };
        // The only voter of cluster 5 answers, so only cluster 7 can have lost its quorum.
        if !voters.is_empty() && voters.iter().filter(is_gone).count() * 2 >= voters.len() {
            return World { others: [five[0], (seven[0].0, "-")], ..*self }.entering(5);
        }
        "stop".into()
    }

    fn entering(&self, cluster: u8) -> String {
        let rows: Vec<_> = self.members().flat_map(|member| self.listing(member)).collect();
        let counted: Vec<_> = rows.iter().filter(|(_, disk, _)| *disk == self.mine()).collect();
        if counted.iter().any(|(name, _, _)| *name != PLACES[self.me]) {
            return "stop".into();
        }
        let own = promised(self.held);
        let initial_members = if own.is_some_and(|(promised, _)| promised == cluster) { " found" } else { "" };
        if !counted.is_empty() {
            let voter = counted.iter().any(|(_, _, voter)| *voter);
            return format!("adopt {cluster}{initial_members} {}", if voter { "voter" } else { "learner" });
        }
        match own {
            // A member of the cluster that was promised: all had promised, so it came true; unless its leader says that
            // this disk's place has been given to another since.
            Some((promised, _)) if promised == cluster => {
                let replaced = self.members().any(|member| self.leads(member) && !self.listing(member).is_empty());
                if replaced { "drop".into() } else { format!("adopt {cluster} found voter") }
            }
            Some(_) => "stop".into(),
            None => self.asking(cluster),
        }
    }

    fn asking(&self, cluster: u8) -> String {
        let told = |member: &(usize, &str)| !self.listing(*member).is_empty();
        let source = self.members().filter(told).find(|m| self.leads(*m)).or_else(|| self.members().find(told));
        let voters: Vec<_> =
            source.map(|member| self.listing(member)).unwrap_or_default().into_iter().filter(|row| row.2).collect();
        let identity = |name: &str| PLACES.iter().position(|known| *known == name);
        let gone = voters
            .iter()
            .filter(|(name, disk, _)| {
                identity(name).and_then(|identity| self.current(identity)).is_some_and(|current| current != *disk)
            })
            .count();
        if !voters.is_empty() && (voters.len() - gone) * 2 <= voters.len() {
            return "wait".into();
        }
        let knowing: Vec<_> = self.members().filter(|member| self.leader(*member).is_some()).collect();
        let (first, rest): (Vec<_>, Vec<_>) = knowing.into_iter().partition(|member| self.leads(*member));
        let via: Vec<&str> = first.into_iter().chain(rest).map(|(identity, _)| PLACES[identity]).collect();
        if via.is_empty() { "wait".into() } else { format!("ask {cluster} via {}", via.join(",")) }
    }

    fn founding(&self) -> String {
        let unanswered = self.others.iter().any(|(_, word)| *word == "-");
        let strangers = self.others.iter().any(|(_, word)| *word == "other");
        match promised(self.held) {
            Some(_) if strangers && self.mode == "peers" => "stop".into(),
            Some(own) => self.keeping(own, unanswered),
            None if self.mode == "never" => "wait".into(),
            None if strangers => "stop".into(),
            None if unanswered || self.me != 0 => "wait".into(),
            None => self.proposing(),
        }
    }

    /// Expected action of a node that holds a promise.
    fn keeping(&self, own: (u8, bool), unanswered: bool) -> String {
        let named = |identity: usize| (identity, identity == 2 && own.1);
        if !unanswered && (0..3).any(|identity| self.current(identity) != Some(named(identity))) {
            return "drop".into();
        }
        let lacking: Vec<_> =
            self.others.into_iter().filter(|(_, word)| *word != "-" && promised(word) != Some(own)).collect();
        if self.mode != "peers" {
            return "wait".into();
        }
        if !unanswered && lacking.is_empty() {
            return format!("adopt {} found voter", own.0);
        }
        let able: Vec<&str> = lacking
            .into_iter()
            .filter(|(identity, _)| self.current(*identity) == Some(named(*identity)))
            .map(|(identity, _)| PLACES[identity])
            .collect();
        if able.is_empty() || self.me != 0 {
            return "wait".into();
        }
        let c = if own.1 { 103 } else { 3 };
        format!("propose {} a1 b2 c{c} to {}", own.0, able.join(","))
    }

    /// Expected action of the coordinator when all disks are empty or hold promises.
    fn proposing(&self) -> String {
        let number = |identity: usize| {
            let (identity, later) = self.current(identity).unwrap_or((identity, false));
            identity + 1 + if later { 100 } else { 0 }
        };
        let ids = [number(0), number(1), number(2)];
        let mut chosen = None;
        for (_, word) in self.others {
            if let Some(list) = promised(word) {
                if ids != [1, 2, if list.1 { 103 } else { 3 }] {
                    return "wait".into();
                }
                chosen = Some(list);
            }
        }
        let lacking: Vec<&str> = self
            .others
            .into_iter()
            .filter(|(_, word)| promised(word).is_none() || promised(word) != chosen)
            .map(|(identity, _)| PLACES[identity])
            .collect();
        let text = format!(
            "propose {} a{} b{} c{} to {}",
            chosen.map_or(6, |(id, _)| id),
            ids[0],
            ids[1],
            ids[2],
            lacking.join(",")
        );
        text.trim_end().to_owned()
    }
}
