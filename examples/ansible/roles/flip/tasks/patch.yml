- name: Wait until a server can be spared
  ansible.builtin.command: flip status --wait 300
  changed_when: false

- name: Move its items away
  ansible.builtin.command: flip drain
  changed_when: true

- name: Upgrade all packages
  ansible.builtin.apt:
    update_cache: true
    upgrade: safe
  when: flip_reboot

- name: Reboot
  ansible.builtin.reboot:
  when: flip_reboot

- name: Restart flip, or wait until it has started
  ansible.builtin.systemd:
    name: flip
    state: "{{ 'started' if flip_reboot else 'restarted' }}"

- name: Let it hold items again
  ansible.builtin.command: flip undrain
  changed_when: true

# This fails if a service has not come back, and then no other server is touched.
- name: Wait until it is a standby again
  ansible.builtin.command: flip status --wait 300
  changed_when: false
