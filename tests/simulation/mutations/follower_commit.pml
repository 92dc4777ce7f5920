/* A model for Spin of actors/raft/core/follower_commit.py, with changes of membership and the read floor.
 * model.py runs it, and defines SERVERS, VOTERS (how many vote at first), TERMS, ENTRIES and MUTANT.
 *
 * All that a leader has sent or was told stays available, so messages are late, doubled or lost at will.
 * A leader sends entries before it has synced them, and loses those when it leaves its term.
 * Announcements and followers' commits happen as early as they may. An election is one step, and so is a follower's
 * append with its sync. Snapshots, clocks and sessions are left out.
 */
#define NONE 0
#define ANNOUNCES_BEFORE_ITS_SYNC 1
#define COMMITS_BEFORE_ITS_SYNC 2
#define ANNOUNCES_TO_ANY_VOTER 3
#define READS_IGNORE_THE_FLOOR 4
#define FLOOR_FORGETS_A_REMOVED_VOTER 5
#define COMMITS_OLDER_TERMS 6
#define TWO_CHANGES_AT_A_TIME 7
#define USES_AN_OLD_ANNOUNCEMENT 8

/* A set of servers has a bit for each. */
#define ONLY(s) (1 << (s))
#define HAS(set, s) (((set) >> (s)) & 1)
#define SIZE(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3) + HAS(set, 4))
#define IS_QUORUM(set, voters) (2 * SIZE((set) & (voters)) > SIZE(voters))
#define MIN(a, b) ((a) < (b) -> (a) : (b))

typedef Server {
    byte term;
    byte length;     /* Its disk holds so many entries ... */
    byte last_term   /* ... of the log of this term's leader. */
}

typedef Term {
    byte leader;
    byte length;               /* of the leader's log; 0 if the term has no leader */
    byte entry[ENTRIES + 1];   /* the term of each entry */
    byte voters[ENTRIES + 1];  /* the configuration at each entry */
    byte changed;              /* the index of the leader's last change of the configuration */
    byte commit;               /* the leader's commit index */
    byte synced[SERVERS];
    byte announced[SERVERS];

    /* Only the invariants read these. */
    byte acknowledged;         /* the highest index that any server has committed in this term */
    bool is_overtaken;         /* A later term has committed ... */
    byte unaware               /* ... and these servers had not left this term then. */
}

Server servers[SERVERS];
Term terms[TERMS + 1];
hidden byte each, other, peer, asker, agreed, up_to, covered;
hidden byte one_leader_in_a_term, leaders_have_all_commits, old_leaders_confirm_no_read, reads_cover_all_commits;

#define IS_LED(t) (terms[t].length > 0 && servers[terms[t].leader].term == (t))
#define LEADS(s, t) (IS_LED(t) && terms[t].leader == (s))
#define LATEST_VOTERS(t) terms[t].voters[terms[t].length]
#define VOTERS_ON_DISK(s) terms[servers[s].last_term].voters[servers[s].length]
#define IS_SETTLED(t) (terms[t].changed <= terms[t].commit)
#define GRANTS(v, s, t) (servers[v].term < t && (servers[v].last_term < servers[s].last_term || \
    servers[v].last_term == servers[s].last_term && servers[v].length <= servers[s].length))

/* Spin reports the asserted expression, so each invariant is a variable. */
inline check(invariant, condition) { invariant = (condition); assert(invariant) }

inline acknowledge(t, i) {
    if :: i > terms[t].acknowledged -> terms[t].acknowledged = i :: else fi;
    for (other : 1 .. t - 1) {
        if
        :: !terms[other].is_overtaken ->
            terms[other].is_overtaken = true;
            for (asker : 0 .. SERVERS - 1) {
                terms[other].unaware = terms[other].unaware | ((servers[asker].term <= other) << asker)
            }
        :: else
        fi
    }
}

/* The rule */

inline announce(t, s) {
    up_to = (MUTANT == ANNOUNCES_BEFORE_ITS_SYNC -> terms[t].length : servers[terms[t].leader].length);
    if
    :: IS_LED(t) && s != terms[t].leader && up_to > terms[t].commit && IS_SETTLED(t) &&
       (terms[t].commit > 0 || MUTANT == COMMITS_OLDER_TERMS) &&
       (MUTANT == ANNOUNCES_TO_ANY_VOTER -> HAS(LATEST_VOTERS(t), s) :
        IS_QUORUM(ONLY(s) | ONLY(terms[t].leader), LATEST_VOTERS(t))) ->
        terms[t].announced[s] = up_to
    :: else
    fi
}

inline commit_as_follower(t, s) {
    up_to = terms[t].announced[s];
    up_to = (MUTANT == USES_AN_OLD_ANNOUNCEMENT && up_to == 0 -> terms[t - 1].announced[s] : up_to);
    up_to = (MUTANT == COMMITS_BEFORE_ITS_SYNC -> up_to : MIN(up_to, terms[t].synced[s]));
    if
    :: servers[s].term == t && up_to > 0 && (terms[t].entry[up_to] == t || MUTANT == COMMITS_OLDER_TERMS) ->
        acknowledge(t, up_to)
    :: else
    fi
}

/* Sets `up_to`. As the asker, the leader stands for a client. */
inline read_floor(t, s) {
    up_to = terms[t].commit;
    for (peer : 0 .. SERVERS - 1) {
        covered = (peer == s -> MIN(terms[t].announced[peer], servers[peer].length) : terms[t].announced[peer]);
        if
        :: covered > up_to && MUTANT != READS_IGNORE_THE_FLOOR &&
           (MUTANT != FLOOR_FORGETS_A_REMOVED_VOTER || HAS(LATEST_VOTERS(t), peer)) -> up_to = covered
        :: else
        fi
    }
}

/* The invariants */

inline check_term(t) {
    up_to = terms[t].acknowledged;
    for (other : t + 1 .. TERMS) {
        check(leaders_have_all_commits, terms[other].length == 0 || terms[other].entry[up_to] == terms[t].entry[up_to])
    }
    if
    :: IS_LED(t) && terms[t].commit > 0 ->
        check(old_leaders_confirm_no_read, !IS_QUORUM(terms[t].unaware, LATEST_VOTERS(t)));
        for (asker : 0 .. SERVERS - 1) {
            read_floor(t, asker);
            for (other : 1 .. t) { check(reads_cover_all_commits, up_to >= terms[other].acknowledged) }
        }
    :: else
    fi
}

/* States that differ only in what no server can use any more are searched once. */
inline forget(t) {
    for (peer : 0 .. SERVERS - 1) {
        if
        :: !IS_LED(t) && servers[peer].term > t && MUTANT != USES_AN_OLD_ANNOUNCEMENT ->
            terms[t].synced[peer] = 0; terms[t].announced[peer] = 0
        :: else
        fi
    }
    if
    :: terms[t].length > 0 && !IS_LED(t) ->
        terms[t].commit = 0; terms[t].changed = 0; terms[t].is_overtaken = true; terms[t].unaware = 0
    :: else
    fi
}

/* Raft. Server `s` takes a step in term `t`. */

inline choose(number, lowest, highest) { number = lowest; do :: number < highest -> number++ :: break od; skip }

inline append(configuration) {
    i = configuration;
    terms[t].length++;
    terms[t].entry[terms[t].length] = t;
    LATEST_VOTERS(t) = i
}

inline sync(server, last) { i = last; servers[server].length = i; servers[server].last_term = terms[t].entry[i] }

inline stand_for_election() {
    votes = ONLY(s);
    for (i : 0 .. SERVERS - 1) {
        if :: i != s && HAS(VOTERS_ON_DISK(s), i) && GRANTS(i, s, t) -> votes = votes | ONLY(i) :: skip fi
    }
    if
    :: IS_QUORUM(votes, VOTERS_ON_DISK(s)) -> d_step {
            check(one_leader_in_a_term, terms[t].length == 0);
            for (i : 0 .. SERVERS - 1) { servers[i].term = (HAS(votes, i) -> t : servers[i].term) }
            for (i : 0 .. servers[s].length) {
                terms[t].entry[i] = terms[servers[s].last_term].entry[i];
                terms[t].voters[i] = terms[servers[s].last_term].voters[i]
            }
            terms[t].leader = s;
            terms[t].length = servers[s].length;
            append(LATEST_VOTERS(t))
        }
    :: else -> goto next
    fi
}

inline gain_or_lose_the_vote() {
    append(LATEST_VOTERS(t) ^ ONLY(s));
    terms[t].changed = terms[t].length;
    sync(terms[t].leader, terms[t].length)
}

inline take_an_entry() {
    servers[s].term = t;
    terms[t].synced[s]++;
    i = terms[t].synced[s];
    if :: i > servers[s].length || terms[servers[s].last_term].entry[i] != terms[t].entry[i] -> sync(s, i) :: else fi
}

inline commit_as_leader() {
    choose(i, terms[t].commit + 1, servers[s].length);
    d_step {
        agreed = ONLY(s);
        for (peer : 0 .. SERVERS - 1) { agreed = agreed | ((terms[t].synced[peer] >= i) << peer) }
        if
        :: terms[t].entry[i] == t && IS_QUORUM(agreed, LATEST_VOTERS(t)) -> terms[t].commit = i; acknowledge(t, i)
        :: else
        fi;
        skip  /* Spin lets no jump leave or enter a d_step. */
    }
}

active proctype cluster() {
    byte s, t, i, votes;
    terms[0].voters[0] = ONLY(VOTERS) - 1;
    do :: atomic {
        choose(s, 0, SERVERS - 1);
        choose(t, 1, TERMS);
        if
        /* The first voters are alike, so server 0 may as well lead first. */
        :: servers[s].term < t && servers[s].length < ENTRIES && HAS(VOTERS_ON_DISK(s), s) &&
           (terms[1].length > 0 || s == 0 && t == 1) -> stand_for_election()
        :: LEADS(s, t) && terms[t].length < ENTRIES -> append(LATEST_VOTERS(t))
        :: LEADS(s, t) && servers[s].length < terms[t].length -> sync(s, servers[s].length + 1)
        :: LEADS(s, t) && terms[t].commit < servers[s].length -> commit_as_leader()
        :: IS_LED(t) && s != terms[t].leader && terms[t].length < ENTRIES && terms[t].commit > 0 &&
           (IS_SETTLED(t) || MUTANT == TWO_CHANGES_AT_A_TIME) -> gain_or_lose_the_vote()
        :: s != terms[t].leader && servers[s].term <= t && terms[t].synced[s] < terms[t].length -> take_an_entry()
        :: else -> goto next
        fi;
        skip;
        d_step {
            for (each : 1 .. TERMS) {
                for (peer : 0 .. SERVERS - 1) { announce(each, peer); commit_as_follower(each, peer) }
            }
            for (each : 1 .. TERMS) { check_term(each); forget(each) }
            skip
        }
next:   s = 0; t = 0; i = 0; votes = 0
    } od
}
