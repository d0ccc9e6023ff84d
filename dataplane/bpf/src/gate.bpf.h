// The egress gate (docs/design/failover.md).

// Runs at the tc egress hook, and drops marked frames once the lease has expired.
SEC("classifier") int atm_gate(struct __sk_buff *skb)
{
	if (skb->mark != TX_MARK)
		return TC_ACT_UNSPEC;
	struct shared *shared = only(&atm_shared);
	if (!shared)
		return TC_ACT_SHOT;
	__u64 now = ktime_get_boot_ns();
	if (now < shared->deadline)
		return TC_ACT_UNSPEC;
	__sync_fetch_and_add(&shared->dropped, 1);
	return TC_ACT_SHOT;
}
