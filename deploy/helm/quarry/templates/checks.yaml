{{- /* Refuses the mistakes that the schema cannot see, before anything changes. It renders nothing. */}}

{{- /* The meta nodes' addresses contain the namespace, so even copied Secrets would not work in another. */}}
{{- $namespace := .Values.clusterNamespace | default .Release.Namespace }}
{{- if ne $namespace .Release.Namespace }}
  {{- fail (printf "the cluster's Secrets were made for the namespace %s, not %s: pass -n %s" $namespace .Release.Namespace $namespace) }}
{{- end }}

{{- if and .Values.rdma.enabled (not (and .Values.rdma.rails .Values.rdma.hostSubnets)) }}
  {{- fail "rdma.enabled needs rdma.rails, which selects the NICs, and rdma.hostSubnets, which the meta nodes admit" }}
{{- end }}

{{- if .Values.localPath.enabled }}
  {{- if .Values.trial }}
    {{- fail "localPath.enabled needs trial=false, because a machine has only one socket for its data node" }}
  {{- else if .Values.rdma.enabled }}
    {{- fail "localPath.enabled needs rdma.enabled=false, because a node with an RDMA NIC has no local path" }}
  {{- else if not (include "quarry.user" .Values) }}
    {{- fail "localPath.enabled needs a number as user, to which it gives the socket's folder" }}
  {{- end }}
{{- end }}

{{- $memory := .Values.datanode.memory }}
{{- range toStrings $memory }}
  {{- if or (lt (include "quarry.mib" . | int) 64) (gt (include "quarry.memoryMib" $memory | int) 4194304) }}
    {{- fail (printf "datanode.memory must be 64MiB to 4TiB, found %s" $memory) }}
  {{- end }}
{{- end }}

{{- $account := .Values.origin.serviceAccount }}
{{- if and $account.annotations (not $account.create) }}
  {{- fail "origin.serviceAccount.annotations needs origin.serviceAccount.create" }}
{{- end }}

{{- /* Objects have a folder as their origin unless they name another. */}}
{{- range $name, $options := .Values.namespaces }}
  {{- $origin := get ($options | default dict) "origin" }}
  {{- $class := get ($options | default dict) "class" }}
  {{- $needsFolder := or (hasPrefix "folder:" $origin) (and (eq $class "objects") (not $origin)) }}
  {{- if and $needsFolder (not $.Values.origin.folderClaim) }}
    {{- fail (printf "set namespaces.%s.origin to a bucket or to none, or give it a folder with origin.folderClaim" $name) }}
  {{- end }}
{{- end }}

{{- /* Other values depend on these settings, so each has a value of its own. */}}
{{- $owned := dict "memory.region_bytes" "datanode.memory" "cache.drain_timeout" "datanode.drainSeconds" }}
{{- range $section, $settings := .Values.datanode.settings }}
  {{- range $key, $_ := $settings }}
    {{- with get $owned (print $section "." $key) }}
      {{- fail (printf "set %s instead of datanode.settings.%s.%s" . $section $key) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* The tag in an installed StatefulSet. */}}
{{- define "quarry.installedTag" -}}
{{ (first .spec.template.spec.containers).image | base | splitList ":" | rest | join ":" }}
{{- end }}

{{- /* While data nodes serve, one role changes its release at a time. Under `helm template`, lookups find nothing. */}}
{{- $meta := lookup "apps/v1" "StatefulSet" .Release.Namespace "quarry-meta" }}
{{- $data := lookup "apps/v1" "StatefulSet" .Release.Namespace "quarry-datanode" }}
{{- if and $meta (dig "status" "readyReplicas" 0 $data) }}
  {{- $old := include "quarry.installedTag" $data }}
  {{- $new := include "quarry.tag" . }}
  {{- $metaTag := include "quarry.metaTag" . }}
  {{- if ne $old $new }}
    {{- if ne $metaTag (include "quarry.installedTag" $meta) }}
      {{- fail (printf "this would change the image of meta nodes and data nodes at once. Upgrade the meta nodes first, with --set image.tag=%s,meta.image.tag=%s. To go back to an older release, swap those two tags" $old $new) }}
    {{- end }}
    {{- if and (eq $new $metaTag) (lt (dig "status" "updatedReplicas" 0 $meta | int) (int $meta.spec.replicas)) }}
      {{- fail "some meta nodes still run their old image: once all their pods are ready, repeat the first step of the upgrade with --wait" }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* The cluster refuses a region that returns with another size, which would halt the rollout at its first pod. */}}
{{- if dig "status" "readyReplicas" 0 $data }}
  {{- $config := lookup "v1" "ConfigMap" .Release.Namespace "quarry-datanode-config" | dig "data" "config.toml" "" }}
  {{- $old := regexFind "region_bytes = [^]]*" $config | trimPrefix "region_bytes = [" }}
  {{- $new := include "quarry.regions" $memory }}
  {{- if not (or (hasPrefix $old $new) (hasPrefix $new $old)) }}
    {{- fail (printf "data nodes cannot resize the memory that they have. To give each 1GiB more, add that size to the list: --set 'datanode.memory={%s,1GiB}'" ($old | nospace | replace "\"" "")) }}
  {{- end }}
{{- end }}

{{- /* Fewer pods than nodes can cost the quorum or values, and further pods would have no keys. */}}
{{- range $role, $flag := dict "meta" "--meta-nodes" "datanode" "--data-nodes" }}
  {{- $entries := lookup "v1" "Secret" $.Release.Namespace (printf "quarry-%s-keys" $role) | dig "data" dict }}
  {{- $mapped := regexFindAll (printf "quarry-%s-[0-9]+" $role) (keys $entries | join " ") -1 | len }}
  {{- $replicas := (get $.Values $role).replicas | int }}
  {{- if and $mapped (ne $mapped $replicas) }}
    {{- fail (printf "%s.replicas is %d, but the Secret has keys for %d pods: pass -f cluster/values.yaml. To scale, first retire any node that leaves, run `quarry cluster files --kubernetes %s %d`, and apply its Secrets" $role $replicas $mapped $flag $replicas) }}
  {{- end }}
{{- end }}

{{- $plan := lookup "v1" "ConfigMap" .Release.Namespace "quarry-cluster" | dig "data" "bootstrap.toml" "" }}
{{- $shards := regexFind "shards = [0-9]+" $plan | trimPrefix "shards = " | int }}
{{- if and $shards (ne $shards (int .Values.meta.shards)) }}
  {{- fail (printf "meta.shards must be %d, as in the cluster's bootstrap plan" $shards) }}
{{- end }}

{{- /* A mount can change the group of all files in a claim, and there is no way back. A mounted one is past that. */}}
{{- $folderClaim := .Values.origin.folderClaim }}
{{- if and $folderClaim (not .Values.origin.folderGroup) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $folderClaim) }}
  {{- $mounted := list }}
  {{- $pod := lookup "v1" "Pod" .Release.Namespace "quarry-datanode-0" }}
  {{- range concat (dig "spec" "template" "spec" "volumes" list $data) (dig "spec" "volumes" list $pod) }}
    {{- $mounted = append $mounted (dig "persistentVolumeClaim" "claimName" "" .) }}
  {{- end }}
  {{- if not (has $folderClaim $mounted) }}
    {{- fail (printf "Kubernetes may change the group of every file in the claim %s. To prevent that, give its top folder the mode g+rwxs, and set origin.folderGroup to that folder's group. For an empty claim, set it to 7400" $folderClaim) }}
  {{- end }}
{{- end }}

{{- /* The plan is applied along with the Secrets. Without it, they are yet to come, or lookups find nothing. */}}
{{- $gateway := .Values.gateway }}
{{- if and $plan $gateway.enabled (not (lookup "v1" "Secret" .Release.Namespace $gateway.secret)) }}
  {{- fail (printf "gateway.enabled needs the Secret %s: make cluster/access-keys.toml with `quarry access-key create`, run `quarry cluster files --kubernetes`, and apply its Secrets" $gateway.secret) }}
{{- end }}

{{- /* Running nodes would stop and not return. A new cluster may wait for a Secret that another tool creates. */}}
{{- $masterKey := .Values.encryption.secret }}
{{- if and $meta .Values.encryption.enabled (not (lookup "v1" "Secret" .Release.Namespace $masterKey)) }}
  {{- fail (printf "encryption.enabled needs the Secret %s with master.key" $masterKey) }}
{{- end }}
