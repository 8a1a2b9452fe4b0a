- name: Copy the package
  ansible.builtin.copy:
    src: "{{ flip_package }}"
    dest: /var/cache/flip-cluster.deb
    mode: "0644"

# That restarts nothing. After an upgrade, run patch.yml.
- name: Install it
  ansible.builtin.apt:
    deb: /var/cache/flip-cluster.deb

- name: Copy the key
  ansible.builtin.copy:
    src: "{{ flip_key_file }}"
    dest: /etc/flip/key
    mode: "0600"
  no_log: true

- name: Write the config
  ansible.builtin.template:
    src: cluster.json.j2
    dest: /etc/flip/cluster.json
    mode: "0600"
    validate: flip check --as /etc/flip/cluster.json --config %s

- name: Start flip
  ansible.builtin.systemd:
    name: flip
    state: started
    enabled: true

# This is no handler, so that the next run completes one that was interrupted.
# The first server changes the cluster, and the others find nothing left to do.
- name: Apply the config
  ansible.builtin.command: flip reload
  register: flip_reload
  changed_when: "'applied to all servers' in flip_reload.stdout"

- name: Show the settings that wait for a restart
  ansible.builtin.debug:
    var: flip_reload.stdout
  when: "'restart the daemon' in flip_reload.stdout"
