//! The list of attacks. The simulator and `jepsen abuse` each match on it, so both have all of
//! them.

/// Declares an enum whose variants each have a name for command lines and reports.
#[macro_export]
macro_rules! kinds {
    ($(#[$doc:meta])* $name:ident { $($(#[$vdoc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name { $($(#[$vdoc])* $variant,)* }

        impl $name {
            /// All kinds.
            pub const ALL: &[$name] = &[$($name::$variant),*];

            /// Returns its name.
            pub fn name(self) -> &'static str {
                match self { $($name::$variant => $text,)* }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.name())
            }
        }
    };
}

kinds! {
    /// The kinds of abusive clients.
    Abuse {
        /// It sends tiny or malformed requests, and reads nothing from its socket.
        UnreadResponses = "unread-responses",
        /// It opens and resets streams as fast as it can.
        Resets = "resets",
        /// It opens many connections, and sends no request.
        IdleConnections = "idle-connections",
        /// It sends large requests to the JSON gateway.
        JsonBodies = "json-bodies",
        /// It opens many streams, and sends a compressed message on each.
        GzipWatches = "gzip-watches",
        /// It sends large puts that must fail.
        RejectedPuts = "rejected-puts",
        /// It sends transactions with as many puts and deletes as fit.
        HugeTxn = "huge-txn",
        /// It sends all but the end of many large puts.
        UnfinishedPuts = "unfinished-puts",
        /// It asks for many long lists with a short deadline.
        ExpiredLists = "expired-lists",
        /// It asks for many lists in the order of their values.
        SortedLists = "sorted-lists",
        /// It reads a large value hundreds of times in one transaction.
        NestedReads = "nested-reads",
        /// It writes more than the budget in large values.
        LargeValues = "large-values",
        /// It copies a large value with small puts, and does not read the previous ones.
        PreviousValues = "previous-values",
        /// It asks for thousands of leases.
        LeaseGrants = "lease-grants",
        /// It watches one prefix thousands of times, and writes many of its keys at once.
        ManyWatchers = "many-watchers",
        /// It falls far behind with a watch.
        LaggingWatch = "lagging-watch",
        /// It asks for many long responses, and reads only their first bytes.
        StalledReaders = "stalled-readers",
    }
}

impl Abuse {
    /// Tells whether a member does much for such a client, so that it takes long to simulate.
    pub fn is_costly(self) -> bool {
        matches!(
            self,
            Self::LargeValues
                | Self::ManyWatchers
                | Self::LaggingWatch
                | Self::PreviousValues
                | Self::LeaseGrants
                | Self::JsonBodies
                | Self::SortedLists
        )
    }
}
