#!/bin/sh
# Replaces the outdated pods of quorate.yaml one by one, and never a ready pod while another is not ready.
#
#   sh roll.sh [OPTION OF KUBECTL ...]        as in: sh roll.sh --namespace shop
#
# It evicts them, so Kubernetes checks the disruption budget and removes the pod in one step.
# Outdated pods in a crash loop are deleted at once: their servers are down, and one new pod alone has no quorum.
# It may be interrupted and run again. WAIT_S is how many seconds it waits for a pod (900).
# STATEFULSET names another set, whose budget and label have the same name.
set -eu

name=${STATEFULSET:-quorate}
patience=${WAIT_S:-900}
# A line for each pod: whether it is ready, its name, id, state and revision, and since when it is being deleted.
pods_as='{range .items[*]}ready={.status.conditions[?(@.type=="Ready")].status} {.metadata.name} {.metadata.uid}'
first='.status.containerStatuses[0]'
pods_as="$pods_as ended={$first.lastState.terminated.exitCode},running={$first.state.running.startedAt}"
pods_as="$pods_as"' {.metadata.labels.controller-revision-hash} {.metadata.deletionTimestamp}{"\n"}{end}'
set_as='{.metadata.namespace} {.spec.replicas} {.metadata.generation} {.status.observedGeneration} {.status.updateRevision}'

# Evict the next pod if its time has come, or set `why` to what it waits for. Exits when all is done.
step() {
    found=$(kubectl "$@" get statefulset "$name" --output "jsonpath=$set_as")
    read -r namespace replicas generation observed revision <<END
$found
END
    why="Kubernetes has not seen the change yet"
    [ "$generation" = "$observed" ] || return 0

    pods=$(kubectl "$@" get pods --selector "app.kubernetes.io/name=$name" --output "jsonpath=$pods_as")
    count=0 down='' next='' next_is_down='' is_busy='' crashed=''
    while read -r ready pod uid state its_revision deleted; do
        case $pod in "$name"-[0-9]*) count=$((count + 1)) ;; *) continue ;; esac
        if [ "$ready" != ready=True ] || [ -n "$deleted" ]; then
            down="$down $pod"
            # An outdated pod that is down goes first: the change may be its repair.
            if [ -z "$deleted" ] && [ "$its_revision" != "$revision" ]; then
                next=$pod next_uid=$uid next_is_down=yes
                case $state in ended=[0-9]*,running=) crashed="$crashed $pod" ;; esac
            else
                is_busy=yes
            fi
        elif [ "$its_revision" != "$revision" ] && [ -z "$next_is_down" ]; then
            next=$pod next_uid=$uid
        fi
    done <<END
$pods
END
    # Without the right to delete, they are evicted like the others.
    # shellcheck disable=SC2086
    if [ -n "$crashed" ] && kubectl "$@" delete pods --wait=false $crashed >/dev/null; then
        why="deleted in a crash loop:$crashed" since=$(date +%s)
        return 0
    fi
    why="$count of $replicas pods exist"
    [ "$count" = "$replicas" ] || return 0
    why="not ready:$down"
    [ -z "$is_busy" ] || return 0
    if [ -z "$next" ]; then
        echo "all $replicas pods are up to date and ready"
        exit 0
    fi

    eviction='{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "'$next'"},'
    eviction="$eviction"' "deleteOptions": {"preconditions": {"uid": "'$next_uid'"}}}'
    path=/api/v1/namespaces/$namespace/pods/$next/eviction
    if answer=$(echo "$eviction" | kubectl "$@" create --raw "$path" --filename - 2>&1); then
        why="evicted $next" since=$(date +%s)
    else
        why="$next is kept: $answer"
    fi
}

# Without the budget, Kubernetes would grant every eviction.
kubectl "$@" get poddisruptionbudget "$name" >/dev/null
since=$(date +%s) said=''
while :; do
    step "$@"
    [ "$why" = "$said" ] || echo "$why"
    said=$why
    if [ $(($(date +%s) - since)) -ge "$patience" ]; then
        echo "gave up after $patience s ($why): see \`kubectl describe pods\`, fix that, and run this again" >&2
        exit 1
    fi
    sleep 1
done
