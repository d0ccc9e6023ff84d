// Opens connections by the rules of the core: by hash (ADR-0065), or with a note (ADR-0066).

// The source ports of full NAT, as in dataplane/core/src/nat/mod.rs.
#define PORT_MIN 1024
#define PORTS (65536 - PORT_MIN)
#define CONTEST_STEP 8

// Prepares the binding of a new connection's replies.
INLINE void reverse(struct work *work)
{
	struct key *key = &work->reply_key;
	*key = work->key;
	copy(key->addresses.destination, work->key.addresses.source, 16);
	copy(key->addresses.source, work->key.addresses.destination, 16);
	__u32 ports = work->key.ports;
	asm volatile("" ::: "memory");
	if (work->path.action == NAT) {
		copy(key->addresses.destination, work->to.addresses.source, 16);
		copy(key->addresses.source, work->to.addresses.destination, 16);
		ports = work->to.ports;
	}
	key->ports = ports >> 16 | ports << 16;
	work->reply = work->binding;
	work->reply.last_use = 0;
	work->reply.is_reply = true;
	work->reply.iface = work->path.egress.iface;
	work->reply.seal = seal_binding(key, &work->reply);
}

// Prepares the bindings of a first packet to the server in `work->rule`, unless it has some.
// Returns whether that server takes it.
CALLED bool bind(struct work *work, volatile struct shared *shared, __u16 source_port)
{
	struct binding *binding = &work->binding;
	const __u8 mode = work->rule.is_noted ? NOTED : REPORT;
	if (work->is_bound)
		return binding->mode == mode && binding->flow.service == work->rule.service &&
		       binding->flow.server == work->rule.target && find_path(work, shared, TO_OPEN);
	*binding = (struct binding){
		.last_use = work->contest.at,
		.flow.client_port = work->key.ports,
		.flow.vip_port = work->key.ports >> 16,
		.flow.service = work->rule.service,
		.flow.server = work->rule.target,
		.source_port = source_port,
		.mode = mode,
		.iface = work->rule.iface,
		.scope = work->clients.scope,
	};
	copy(binding->flow.client, work->key.addresses.source, 16);
	if (!find_path(work, shared, TO_OPEN))
		return false;
	if (!work->path.has_source)
		binding->source_port = 0;
	binding->seal = seal_binding(&work->key, binding);
	if (work->path.has_replies)
		reverse(work);
	return true;
}

// Replaces the table in `work->rule` by the server in one of its slots.
CALLED bool find_slot(struct work *work, __u64 slot)
{
	work->page_key.table = work->rule.target;
	work->page_key.page = slot / PAGE_SLOTS;
	const __u16 *servers = map_lookup_elem(&atm_slots, &work->page_key);
	if (!servers)
		return false;
	__u64 at = slot % PAGE_SLOTS;
	// The verifier knows no bound of a remainder, and that of Linux 6.1 none from a merged test.
	asm volatile("" : "+r"(at));
	if (at >= PAGE_SLOTS)
		return false;
	work->rule.target = servers[at];
	return true;
}

INLINE __u64 hashed_slot(const struct work *work)
{
	__u64 hash = hash_address(&work->key);
	if (work->rule.choice == BY_ADDRESS_AND_PORT)
		hash = hash_word(hash, swap16(work->key.ports));
	return (hash >> 32) * SLOTS >> 32;
}

// Compares the next candidate with the best so far, by connections per weight. Of equal ones, the
// server whose turn it is wins. Failing that, each has a chance by its weight.
CALLED void weigh(struct work *work, volatile struct shared *shared)
{
	volatile struct contest *contest = &work->contest;
	const __u32 at = contest->next;
	if (at >= contest->end)
		return;
	contest->next = at + 1;
	const __s64 load = shared->loads[at % LOADS], best = contest->best;
	const __s64 order = (load >> 32) * (__u16)best - (best >> 32) * (__u16)load;
	if (order > 0)
		return;
	const __u64 share = (__u16)(load >> 16) == work->rule.target ? 1ull << 48 : (__u16)load;
	contest->tied = share + (order ? 0 : contest->tied);
	if ((get_prandom_u32() | 1u << 31) % contest->tied < share) {
		contest->best = load;
		contest->at = at + 1;
	}
}

// Without CAP_PERFMON, the verifier accepts no loop.
CALLED void weigh_some(struct work *work, volatile struct shared *shared)
{
#pragma unroll
	for (int left = CONTEST_STEP; left; left--)
		weigh(work, shared);
}

// Replaces the server in `work->rule` by the one that `wlc` picks.
INLINE void find_least_loaded(struct work *work, volatile struct shared *shared)
{
	volatile struct contest *contest = &work->contest;
	contest->best = 1ull << 32;
	contest->next = work->rule.first_load;
	contest->end = work->rule.first_load + work->rule.loads;
#pragma unroll
	for (int left = CONTEST_STEP; left && contest->next < contest->end; left--)
		weigh_some(work, shared);
	work->rule.target = contest->best >> 16;
}

struct noted_report {
	struct report report;
	struct noting noting;
};

CALLED void copy_frame(struct __sk_buff *skb, const struct work *work, struct noting *noting)
{
	noting->ticket = work->datagram.note.ticket;
	noting->source_port = work->binding.source_port;
	noting->len = skb->len;
	noting->iface = work->binding.iface;
	skb_load_bytes(skb, 0, noting->frame, (skb->len - 1) % NOTED_FRAME_MAX + 1);
}

// Prepares the note of a first packet, and gives user space a copy of the packet. If no echo comes,
// user space notes it again and sends it.
CALLED bool note(struct __sk_buff *skb, struct work *work, volatile struct shared *shared)
{
	struct note *note = &work->datagram.note;
	note->ticket = __sync_fetch_and_add(&shared->last_ticket, 1) + 1;
	// Each epoch begins at another port, and far from those that user space gives out.
	const __u16 port = PORT_MIN + (note->ticket + shared->epoch * 40503 + PORTS / 2) % PORTS;
	if (!bind(work, shared, swap16(port)))
		return false;
	struct noted_report *slot = ringbuf_reserve(&atm_reports, sizeof(*slot), 0);
	if (!slot)
		return false;
	volatile __u64 *ticket = &shared->tickets[note->ticket % TICKETS];
	const bool has_ticket = !__sync_val_compare_and_swap(ticket, 0, note->ticket);
	if (!has_ticket || !commit(work, shared)) {
		__sync_val_compare_and_swap(ticket, note->ticket, 0);
		ringbuf_discard(slot, BPF_RB_NO_WAKEUP);
		return false;
	}
	// A checkpoint lists the note, unless this stamp is already the one that follows it.
	note->stamp[0] = shared->stamp[0];
	note->stamp[1] = shared->stamp[1];
	note->stamp[2] = shared->stamp[2];
	note->flow = work->binding.flow;
	note->source_port = work->binding.source_port;
	note->is_ipv6 = work->key.is_ipv6;
	work->needs_echo = note->hop;
	if (!note->hop)
		*ticket = 0;
	copy_frame(skb, work, &slot->noting);
	submit(&slot->report, work, shared);
	return true;
}

// Returns whether a SYN goes to the server whose turn it is, or that has the fewest connections.
INLINE bool open_by_turn(struct __sk_buff *skb, struct work *work, volatile struct shared *shared)
{
	if (work->is_bound) {
		// After a change of the table, user space decides whether these ports keep their server.
		work->rule.target = work->binding.flow.server;
		return work->binding.scope == (__u16)work->clients.scope && note(skb, work, shared);
	}
	volatile __u64 *turn = &shared->turns[work->rule.target % CYCLES];
	if (find_slot(work, __sync_fetch_and_add(turn, 1) % work->rule.turns)) {
		if (work->rule.loads)
			find_least_loaded(work, shared);
		if (note(skb, work, shared)) {
			if (work->contest.at)
				__sync_fetch_and_add(&shared->loads[(work->contest.at - 1) % LOADS], 1ull << 32);
			return true;
		}
	}
	// User space takes this turn instead.
	__sync_fetch_and_add(turn, -1ull);
	return false;
}

// Loads the rule for a first packet, with its server unless that depends on a turn.
INLINE bool find_rule(struct work *work, volatile struct shared *shared)
{
	if (!work->may_open || !work->version)
		return false;
	memory_barrier(work);
	work->clients.prefix_len = CLIENTS_BITS;
	work->clients.scope = shared->rules_scope;
	copy(work->clients.vip, work->key.addresses.destination, 16);
	work->clients.port = work->key.ports >> 16;
	work->clients.protocol = work->key.protocol;
	work->clients.is_ipv6 = work->key.is_ipv6;
	copy(work->clients.address, work->key.addresses.source, 16);
	const struct rule *rule = map_lookup_elem(&atm_rules, &work->clients);
	if (!rule)
		return false;
	work->rule = *rule;
	work->contest.at = 0;
	return work->rule.choice >= BY_CLIENT || find_slot(work, hashed_slot(work));
}

INLINE bool open_by_hash(struct work *work, volatile struct shared *shared)
{
	return !work->rule.is_noted && bind(work, shared, 0) && report(work, shared);
}

// Returns whether the kernel sends a first packet, to its server or first to the voters.
INLINE bool open_connection(struct __sk_buff *skb, struct work *work,
			    volatile struct shared *shared)
{
	if (!find_rule(work, shared))
		return false;
	if (!work->rule.is_noted)
		return open_by_hash(work, shared);
	const __u64 hops = shared->hops;
	if (!hops || skb->len > NOTED_FRAME_MAX || skb->gso_size)
		return false;
	work->datagram.note.hop = hops - 1;
	return work->rule.choice == BY_TURN ? open_by_turn(skb, work, shared) : note(skb, work, shared);
}
