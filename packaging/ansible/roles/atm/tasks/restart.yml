- name: Update this host, and end the play if that fails
  any_errors_fatal: true
  block:
    - name: Make sure that the cluster can spare this host
      ansible.builtin.command: atmctl wait whole --for {{ atm_wait }}
      delegate_to: "{{ _atm_contact }}"
      changed_when: false

    # An upgrade restarts atmd.
    - name: Upgrade the package
      ansible.builtin.import_tasks: package.yml

    - name: Change the settings
      ansible.builtin.import_tasks: settings.yml

    # A package's script succeeds even if atmd does not start.
    - name: Restart atmd, or make sure that it has started
      ansible.builtin.systemd:
        name: atmd
        state: "{{ 'restarted' if _atm_toml is changed else 'started' }}"

    - name: Wait until the cluster has recovered
      ansible.builtin.command: atmctl wait whole --for {{ atm_wait }}
      delegate_to: "{{ _atm_contact }}"
      changed_when: false
